"""Data stored by a release opens completely in every later version.

`record.py` created the archives beside this file, using the release that each is named after. Real processes of the
current code run on a copy, as after an upgrade. If a test fails, the code is wrong, because users have such
directories. A recording is never regenerated; each release adds its own.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import msgspec
import pytest
import trio

from keycluster import KeyClient
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.rotation import WrapRecord
from keycluster.cluster.store.authentication import RECORD_HEAD_BYTES
from tests.support.stored.contents import (
    bring_back,
    callers,
    check_aws_api,
    check_ciphertext,
    check_contents,
    repeat,
)
from tests.support.stored.stored_region import ARCHIVES, StoredKey, StoredRegion, newest_in_ci, runnable

FOLDER = Path(__file__).parent
ONE_NODE = [name for name in ARCHIVES if name.startswith("one-node")]
FIRST_RELEASE = [name for name in ARCHIVES if name.endswith("0.1.0")]
YEARS_LATER_DAYS = 5 * 365
ROTATION_S_MAX = 40.0
WRAPS_GONE_S_MAX = 40.0


@pytest.fixture
def region(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[StoredRegion]:
    """A copy of the archive that the test names. Its processes are killed after the test."""
    with runnable(ARCHIVES[request.param], tmp_path) as unpacked:
        yield unpacked


@pytest.mark.parametrize("region", newest_in_ci(ARCHIVES), indirect=True)
async def test_everything_is_found_at_every_node(region: StoredRegion) -> None:
    """Current nodes open the directories, respond as the release did, modify the data, and reopen it."""
    region.start()
    await region.serve()
    manifest = region.manifest
    for name in region.names:
        await check_contents(region, name)
        check_aws_api(region, name)
    for remembered in manifest.requests:
        await repeat(region, remembered)
    for name in region.names:  # The retried requests changed nothing.
        await check_contents(region, name)
    async with callers(region) as clients:
        for key in manifest.keys:
            await bring_back(clients[key.account], key)
            await clients[key.account].rotate_key_on_demand(key_id=key.key_id)
    region.stop()

    region.start()
    await region.serve()
    for name in region.names:
        async with callers(region, name) as clients:
            for key in manifest.keys:
                for sealed in key.ciphertexts:
                    await check_ciphertext(clients[key.account], sealed)


@pytest.mark.nightly
@pytest.mark.parametrize("region", FIRST_RELEASE, indirect=True)
async def test_no_wrapped_domain_key_is_left_on_any_disk(region: StoredRegion) -> None:
    """The first release wrapped them with X25519 alone. Running nodes remove them from the state, log and WALs."""
    wraps = [wrapped for name in region.names for wrapped in stored_wraps(region.folder / name / "data")]
    assert len(wraps) >= len(region.names)
    assert files_with(region, wraps)
    region.start()
    await region.serve()
    with trio.fail_after(WRAPS_GONE_S_MAX):
        while files_with(region, wraps):  # noqa: ASYNC110 (no event: it is other processes)
            await trio.sleep(0.5)
    region.stop()
    assert not files_with(region, wraps)


def stored_wraps(data: Path) -> list[bytes]:
    """Returns the wrapped domain keys in the state's member rows."""
    with closing(sqlite3.connect(f"file:{data}/state/state.db?immutable=1", uri=True)) as state:
        rows = state.execute("SELECT record FROM rows WHERE tab = ?", (Table.WRAPS,)).fetchall()
    return [msgspec.msgpack.decode(record[RECORD_HEAD_BYTES:], type=WrapRecord).wrapped for (record,) in rows]


def files_with(region: StoredRegion, secrets: list[bytes]) -> list[Path]:
    """Returns the nodes' files that contain any of these secrets."""
    found = []
    for path in region.folder.glob("*/data/**/*"):
        with suppress(FileNotFoundError, IsADirectoryError):  # Snapshots come and go.
            content = path.read_bytes()
            if any(secret in content for secret in secrets):
                found.append(path)
    return found


@pytest.mark.parametrize("region", ONE_NODE, indirect=True)
async def test_years_later_keys_have_rotated_and_none_is_gone(region: StoredRegion) -> None:
    """When the region's clock jumps five years, due keys are rotated but nothing is destroyed."""
    region.start(program=(FOLDER / "later.py", str(YEARS_LATER_DAYS)))
    await region.serve()
    (name,) = region.names
    async with callers(region) as clients:
        for key in region.manifest.keys:
            if key.rotation_period_days is not None:
                with trio.fail_after(ROTATION_S_MAX):
                    while await rotations(clients[key.account], key) == len(key.rotations):  # noqa: ASYNC110 (no event: it is another process)
                        await trio.sleep(0.1)
    await check_contents(region, name)


async def rotations(client: KeyClient, key: StoredKey) -> int:
    return len((await client.list_key_rotations(key_id=key.key_id)).rotations)
