"""A node's seal is changed wholly or not at all."""

from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from itertools import count, product
from pathlib import Path
from unittest.mock import patch

import pytest

from keycluster.node.common.seals import source
from keycluster.node.common.seals.change import change_seal
from keycluster.node.common.seals.sealing import SEALED_NAME, SealError, open_secrets, write_secrets
from keycluster.node.common.settings.seals import SealConfig, SealKind
from keycluster.node.kms.config import NodeConfig, parse_config
from keycluster.simulations.disk import CrashDisk, DiskGone
from tests.support.node.common.seals import (
    BY_KEY_FILE,
    BY_PASSPHRASE,
    ENTROPY,
    NODE,
    REGION,
    SECRETS,
    TEXT,
)

FILE, DATA = Path("/machine/node.toml"), Path("/machine/data")
OLD, NEW = b"the old passphrase", b"the new passphrase"
KEY_FILE, PASSPHRASE = SealConfig(SealKind.KEY_FILE, Path("/stick/new.key")), SealConfig(SealKind.PASSPHRASE)


def configured(disk: CrashDisk) -> NodeConfig:
    return parse_config(disk.read(FILE), folder=FILE.parent)


@contextmanager
def node_sealed(table: str, seed: int = 0) -> Iterator[CrashDisk]:
    with closing(CrashDisk(seed)) as disk:
        disk.put(FILE, (TEXT % table).encode())
        with patch.object(source, "read_passphrase", return_value=OLD):
            seal = source.new_seal(configured(disk), disk=disk, entropy=ENTROPY)
        write_secrets(SECRETS, seal, data=DATA, disk=disk, entropy=ENTROPY)
        yield disk


def change(disk: CrashDisk, wanted: SealConfig, old: bytes = OLD, new: bytes = NEW) -> bool:
    return change_seal(
        configured(disk), wanted, config_file=FILE, ask_old=lambda: old, ask_new=lambda: new, disk=disk, entropy=ENTROPY
    )


def starts(disk: CrashDisk, passphrase: bytes, config: NodeConfig | None = None) -> bool:
    with patch.object(source, "read_passphrase", return_value=passphrase), suppress(SealError):
        seal = source.open_seal(config or configured(disk), disk=disk)
        return open_secrets(seal, region=REGION, node=NODE, data=DATA, disk=disk) == SECRETS
    return False


@pytest.mark.slow
@pytest.mark.parametrize("wanted", [KEY_FILE, PASSPHRASE], ids=["to key file", "to passphrase"])
@pytest.mark.parametrize("table", [BY_KEY_FILE, BY_PASSPHRASE], ids=["key file", "passphrase"])
def test_power_may_fail_at_any_step(table: str, wanted: SealConfig) -> None:
    """The node still starts. Repeating the call completes the change and retires the old seal."""
    for seed, is_started in product(range(4), (False, True)):
        for steps in count():
            with node_sealed(table, seed) as disk:
                before = configured(disk)
                disk.crash_after(steps)
                with suppress(DiskGone, SealError):
                    assert change(disk, wanted)
                was_cut = disk.is_gone
                disk.crash()
                if is_started:
                    assert starts(disk, OLD) or starts(disk, NEW)
                    assert [name for name in disk.list(DATA) if disk.size(DATA / name)] == [SEALED_NAME]
                assert not change(disk, wanted) or was_cut
                assert configured(disk).seal == wanted
                assert not starts(disk, OLD, before)
                assert starts(disk, NEW)
                assert disk.list(DATA) == [SEALED_NAME]
            if not was_cut:
                assert steps >= 3
                break


def test_the_rest_of_the_configuration_stays_as_written() -> None:
    with node_sealed(BY_KEY_FILE) as disk:
        change(disk, PASSPHRASE)
        assert disk.read(FILE).decode() == TEXT % BY_PASSPHRASE


@pytest.mark.parametrize(
    ("table", "wanted", "old", "new", "complaint"),
    [
        (BY_PASSPHRASE, PASSPHRASE, b"a wrong passphrase", NEW, "does not open"),
        (BY_PASSPHRASE, PASSPHRASE, OLD, OLD, "the same as the current one"),
        (BY_PASSPHRASE, KEY_FILE, b"a wrong passphrase", NEW, "does not open"),
        (BY_KEY_FILE, PASSPHRASE, OLD, b"short", "12 to"),
        (BY_KEY_FILE, SealConfig(SealKind.KEY_FILE, DATA / "new.key"), OLD, NEW, "inside the data directory"),
        (BY_KEY_FILE, SealConfig(SealKind.KEY_FILE, FILE), OLD, NEW, "not a seal"),
        ('seal = { kind = "passphrase" }', KEY_FILE, OLD, NEW, "give each seal one"),
    ],
)
def test_a_mistake_changes_no_file(table: str, wanted: SealConfig, old: bytes, new: bytes, complaint: str) -> None:
    with node_sealed(table) as disk:
        before = disk.files()
        with pytest.raises(SealError, match=complaint):
            change(disk, wanted, old, new)
        assert disk.files() == before


def test_a_copy_of_the_old_key_file_is_no_new_seal() -> None:
    with node_sealed(BY_KEY_FILE) as disk:
        disk.put(KEY_FILE.path, disk.read(configured(disk).seal.path))
        with pytest.raises(SealError, match="the same key"):
            change(disk, KEY_FILE)
