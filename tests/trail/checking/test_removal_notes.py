"""`audit verify` and retention: only a signed note excuses a file, and only its absence."""

import json
import shutil
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio

from keycluster.cluster.types import WallTime
from keycluster.node.common.system.environment import RealClock, RealDisk
from keycluster.node.kms.audit.removals import Removal, sign_removal
from keycluster.node.kms.audit.retention import Retention
from keycluster.node.kms.audit.trail_directory import BLOCK_BYTES
from keycluster.trail.checking.account_export import trail_contents
from keycluster.trail.checking.files import TrailFiles
from keycluster.trail.reading.sources import DirectorySource
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT, REGION
from tests.support.trail.checking.small_trail import SmallTrail, digests, logs
from tests.support.trail.checking.tampering import change_record, own_key, verify
from tests.support.trail.removals import read_removals

NOTES = "removed/us-east-1_n1.jsonl"
NOTE = Removal(
    time="2027-01-15T12:00:00Z",
    reason="keep_bytes",
    files=4,
    bytes=1,
    first="20270115T0800",
    last="20270115T0902",
    region=REGION,
    account=ACCOUNT,
)


def remove_oldest(folder: Path) -> None:
    for path in [*logs(folder)[:3], digests(folder)[0]]:
        path.unlink()


def write_note(folder: Path, note: Any) -> None:
    (folder / "removed").mkdir(exist_ok=True)
    (folder / NOTES).write_bytes(msgspec.json.encode(note) + b"\n")


def test_an_export_has_only_the_notes_that_cover_its_account(copy: Path) -> None:
    notes = [msgspec.json.encode(msgspec.structs.replace(NOTE, account=one)) for one in (ACCOUNT, "", OTHER_ACCOUNT)]
    (copy / "removed").mkdir()
    (copy / NOTES).write_bytes(b"\n".join(notes))
    contents = dict(trail_contents(TrailFiles([DirectorySource(copy)]), REGION, ACCOUNT, skip=()))
    assert set(contents[f"removed/{REGION}_export.jsonl"].splitlines()) == set(notes[:2])


def verify_with_head(folder: Path, *more: str, capsys: Any) -> tuple[int, list[str]]:
    return verify(folder, "--head", folder.parent / "head.json", *more, capsys=capsys)


@pytest.mark.slow
def test_trail_is_sound_whatever_retention_removes(copy: Path, made: SmallTrail, capsys: Any) -> None:
    """Retention removes from one file to nearly all. `--since` still requires the removed files."""

    class Clock(RealClock):
        def wall(self) -> WallTime:
            return WallTime(made.region.machine.time)

    key = made.region.maker().signing_key
    while len(logs(copy)) > 1:
        size = sum(-(-path.stat().st_size // BLOCK_BYTES) * BLOCK_BYTES for path in (copy / "AWSLogs").rglob("*.json*"))
        retention = Retention(
            copy,
            owner="us-east-1_n1",
            disk=RealDisk(),
            clock=Clock(),
            keep_days=400,
            keep_bytes=size - 1,
            region=REGION,
            signing_key=key,
        )
        trio.run(retention.sweep)
        status, lines = verify_with_head(copy, capsys=capsys)
        assert status == 0, lines
        assert any(line.startswith(f"removed by retention: files of account {ACCOUNT}") for line in lines)
    assert len(read_removals((copy / NOTES).read_bytes())) > 3
    assert verify_with_head(copy, "--since", "2027-01-01", capsys=capsys)[0] == 1


@pytest.mark.slow
@pytest.mark.parametrize("field", ["last", "account", "region", "time"])
def test_changed_note_is_unsigned(field: str, copy: Path, made: SmallTrail, capsys: Any) -> None:
    other = {"last": "20270115T0801", "account": OTHER_ACCOUNT, "region": "eu-west-1", "time": "2020-01-01T00:00:00Z"}
    remove_oldest(copy)
    write_note(copy, sign_removal(NOTE, made.key))
    assert verify_with_head(copy, capsys=capsys)[0] == 0
    signed = sign_removal(msgspec.structs.replace(NOTE, **{field: other[field]}), made.key)
    write_note(copy, signed)
    assert verify_with_head(copy, capsys=capsys)[1][-3].startswith("broken"), "it doesn't cover these files"
    write_note(copy, msgspec.structs.replace(signed, **{field: getattr(NOTE, field)}))
    status, lines = verify_with_head(copy, capsys=capsys)
    assert (status, "unsigned note" in lines[0]) == (1, True)


def test_note_by_another_key_is_unsigned(copy: Path, capsys: Any) -> None:
    remove_oldest(copy)
    write_note(copy, sign_removal(NOTE, own_key()))
    assert verify_with_head(copy, capsys=capsys)[0] == 1


@pytest.mark.slow
def test_note_of_release_0_2_0_is_reported_and_never_sound(copy: Path, made: SmallTrail, capsys: Any) -> None:
    """Until the check begins after it, or a signed note for all accounts overtakes it."""
    remove_oldest(copy)
    old = {name: value for name, value in msgspec.to_builtins(NOTE).items() if name not in ("region", "account")}
    write_note(copy, old)
    status, lines = verify_with_head(copy, capsys=capsys)
    assert status == 1
    assert lines[0].startswith(f"{NOTES}: has an unsigned note, as release 0.2.0 wrote them, that files before 2027-")
    assert lines[1] == "incomplete: 1 finding; 2 digests, 4 files, 7 records"
    said = json.loads("".join(verify_with_head(copy, "--json", capsys=capsys)[1]))
    assert (said["sound"], said["verdict"]) == (False, "incomplete")
    assert verify_with_head(copy, "--since", "2027-01-16", capsys=capsys)[0] == 0
    with (copy / NOTES).open("ab") as notes:
        notes.write(msgspec.json.encode(sign_removal(msgspec.structs.replace(NOTE, account=""), made.key)))
    assert verify_with_head(copy, capsys=capsys)[0] == 0


@pytest.mark.parametrize("is_signed", [False, True])
def test_no_note_excuses_a_changed_file(is_signed: bool, copy: Path, made: SmallTrail, capsys: Any) -> None:
    note = msgspec.structs.replace(NOTE, last="20991231T0000")
    write_note(copy, sign_removal(note, made.key) if is_signed else note)
    change_record(copy, made)
    status, lines = verify_with_head(copy, capsys=capsys)
    assert (status, lines[0].endswith("was changed: it isn't the file that was signed")) == (1, True)


def test_files_whose_digest_was_removed_are_not_called_checked(copy: Path, made: SmallTrail, capsys: Any) -> None:
    """This happens if each node has its own directory and the leader's fills up first."""
    digests(copy)[0].unlink()
    write_note(copy, sign_removal(NOTE, made.key))
    status, lines = verify_with_head(copy, capsys=capsys)
    assert (status, lines[-1]) == (0, "not checked: 2 files from a period whose digests were removed")


@pytest.mark.slow
@pytest.mark.parametrize("line", [b"\xff", b"{}", b'{"last":"99991231T2359"}', b'{"last":5}', b"[" * 100_000])
def test_unreadable_note_excuses_nothing(line: bytes, copy: Path, capsys: Any) -> None:
    (copy / "removed").mkdir()
    (copy / NOTES).write_bytes(line)
    assert verify_with_head(copy, capsys=capsys)[0] == 0
    shutil.move(logs(copy)[0], copy.parent)
    assert verify_with_head(copy, capsys=capsys)[0] == 1
