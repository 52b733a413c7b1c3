"""`keycluster audit verify` detects and describes each kind of tampering."""

import gzip
import json
import shutil
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio

from keycluster.cli.main import main
from keycluster.cluster.types import SECOND
from keycluster.node.common.object_stores.directory_store import metadata_path
from keycluster.node.kms.audit.digests.signing_key import to_pem
from keycluster.node.kms.audit.frames import encode_frame
from keycluster.node.kms.audit.packing import PackRequest, pack
from keycluster.node.kms.audit.record import AuditRecord, RequestOrigin
from tests.support.context_on_memory import ACCOUNT, REGION
from tests.support.trail.checking.small_trail import (
    Members,
    SmallTrail,
    digests,
    late_from,
    logs,
    records_in,
    sign_all_anew,
    sign_anew,
    write_records,
)
from tests.support.trail.checking.tampering import change_record, own_key, verify

Tampering = Callable[[Path, SmallTrail], object]


def test_sound_trail(copy: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The output states which checks ran, and the limits of checking these files alone."""
    status, lines = verify(copy, "--head", copy.parent / "head.json", capsys=capsys)
    assert (status, lines) == (
        0,
        [
            "sound; 3 digests, 7 files, 13 records",
            "not signed yet: 1 new files, which prove nothing until the next digest lists them",
        ],
    )
    status, lines = verify(copy, capsys=capsys)
    assert status == 0
    assert lines[2].startswith("signed by ")
    assert lines[3] == "without --head, removal of the newest digests can't be detected"


def resign_one(folder: Path, trail: SmallTrail) -> None:
    """A file is dropped from the second digest."""
    sign_anew(digests(folder)[1], trail.key, lambda members: members["logFiles"].pop())
    logs(folder)[3].unlink()


def resign_all(folder: Path, trail: SmallTrail) -> None:
    """The first file is dropped from the trail, with a chain that fits."""

    def drop(members: Members) -> None:
        name = str(logs(folder)[0].relative_to(folder))
        members["logFiles"] = [file for file in members["logFiles"] if file["s3Object"] != name]

    sign_all_anew(folder, trail.key, drop)
    logs(folder)[0].unlink()


def resign_with_own_key(folder: Path, trail: SmallTrail) -> None:
    sign_all_anew(folder, own_key(), lambda members: None)


def drop_record(folder: Path, trail: SmallTrail) -> None:
    """Drops one record from a file and signs everything again."""
    path = logs(folder)[1]
    new_hash = write_records(path, records_in(path)[:1])

    def change(members: Members) -> None:
        for file in members["logFiles"]:
            if file["s3Object"] == str(path.relative_to(folder)):
                file["hashValue"] = new_hash

    sign_all_anew(folder, trail.key, change)


def swap(folder: Path, trail: SmallTrail) -> None:
    one, other = logs(folder)[:2]
    content = one.read_bytes()
    one.write_bytes(other.read_bytes())
    other.write_bytes(content)


def add_log(folder: Path, trail: SmallTrail) -> None:
    path = logs(folder)[0]
    path.with_name(path.name.replace("_CloudTrail_", "_CloudTrail_x")).write_bytes(path.read_bytes())


def add_stray(folder: Path, trail: SmallTrail) -> None:
    """A recursive reader, such as Spark, reads such a file."""
    path = logs(folder)[0]
    stray = folder / "AWSLogs/other/CloudTrail/us-east-1" / path.name.replace("_CloudTrail_", "_CloudTrail_x")
    stray.parent.mkdir(parents=True)
    stray.write_bytes(path.read_bytes())


def change_digest(folder: Path, trail: SmallTrail) -> None:
    path = digests(folder)[1]
    path.write_bytes(gzip.compress(gzip.decompress(path.read_bytes()).replace(b"SHA-256", b"SHA-512")))


def move_digest(folder: Path, trail: SmallTrail) -> None:
    one, other = digests(folder)[:2]
    other.write_bytes(one.read_bytes())
    metadata_path(other).write_bytes(metadata_path(one).read_bytes())


def append(path: Path, content: bytes) -> None:
    path.write_bytes(path.read_bytes() + content)


TAMPERINGS: dict[str, tuple[Tampering, str]] = {
    "file deleted": (lambda folder, _: logs(folder)[2].unlink(), "LOG2: is listed in a signed digest, but missing"),
    "record changed": (change_record, "LOG2: was changed: it isn't the file that was signed"),
    "files swapped": (swap, "LOG0: was changed: it isn't the file that was signed"),
    "file truncated": (
        lambda folder, _: logs(folder)[2].write_bytes(logs(folder)[2].read_bytes()[:-9]),
        "LOG2: was cut off",
    ),
    "file with more behind it": (
        lambda folder, _: append(logs(folder)[2], gzip.compress(b"more")),
        "LOG2: was changed: something was added at its end",
    ),
    "file added": (add_log, "EXTRA: isn't listed in any digest"),
    "file added outside of any account": (
        add_stray,
        "EXTRA: isn't listed in any digest, and no node writes such a file, so somebody added it",
    ),
    "digest deleted": (
        lambda folder, _: digests(folder)[1].unlink(),
        "DIGEST1: is missing, although the next digest, DIGEST2, refers to it",
    ),
    "newest digest deleted": (
        lambda folder, _: digests(folder)[2].unlink(),
        "DIGEST2: is missing, although the head names it as the newest digest",
    ),
    "digest changed": (change_digest, "DIGEST1: was changed: its signature is wrong"),
    "digest put in another's place": (move_digest, "DIGEST1: was moved here from DIGEST0"),
    "digest signed anew": (
        resign_one,
        "DIGEST1: was re-signed, and differs from the digest that DIGEST2 refers to",
    ),
    "history signed anew": (resign_all, "DIGEST2: was re-signed, and differs from the digest in the head"),
    "history signed by another key": (resign_with_own_key, "DIGEST2: is signed by a key that isn't the region's"),
}
"""Each kind of tampering, with the expected finding."""

UNSEEN_BY_OTHERS: dict[str, tuple[Tampering, str]] = {
    "record dropped inside a file": (drop_record, "LOG2: record 4 of n1 is missing"),
    "digest without signature": (
        lambda folder, _: metadata_path(digests(folder)[2]).write_text("{}"),
        "DIGEST2: has no signature",
    ),
}
"""Like `TAMPERINGS`, for verification without a saved head."""


def labelled(lines: list[str], names: dict[str, str]) -> list[str]:
    """The lines with short names for files."""
    for name, label in names.items():
        lines = [line.replace(name, label).replace(name.rpartition("/")[2], label) for line in lines]
    return lines


def names_in(folder: Path) -> dict[str, str]:
    found = {str(path.relative_to(folder)): f"LOG{number}" for number, path in enumerate(logs(folder))}
    return found | {str(path.relative_to(folder)): f"DIGEST{number}" for number, path in enumerate(digests(folder))}


@pytest.mark.slow
@pytest.mark.parametrize("what", [*TAMPERINGS, *UNSEEN_BY_OTHERS])
def test_tampering_is_found(what: str, copy: Path, made: SmallTrail, capsys: pytest.CaptureFixture[str]) -> None:
    """The exit status is 1, and one line names the file and the problem."""
    names = names_in(copy)
    tamper, expected = {**TAMPERINGS, **UNSEEN_BY_OTHERS}[what]
    tamper(copy, made)
    head = [] if what in UNSEEN_BY_OTHERS else ["--head", copy.parent / "head.json"]
    status, lines = verify(copy, *head, capsys=capsys)
    new = {str(path.relative_to(copy)): "EXTRA" for path in copy.rglob("*_CloudTrail_x*.json.gz")}
    lines = labelled(lines, names | new)
    assert status == 1
    assert any(line == expected or line.startswith(f"{expected}: ") for line in lines), lines


def test_several_folders_are_one_trail(copy: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Each node delivers to its own directory. Duplicates are fine if they are identical."""
    other = copy.parent / "us-east-1" / "n2" / "data" / "objects"
    shutil.copytree(copy, other)
    for path in logs(copy)[:3]:
        path.unlink()
    status, lines = verify(copy, copy.parent / "us-east-1" / "n2" / "data", capsys=capsys)
    assert (status, lines[0]) == (0, "sound; 3 digests, 7 files, 13 records")
    change_record(other, SmallTrail(other))
    status, lines = verify(other, copy, capsys=capsys)
    assert status == 1


def test_signatures_are_found_without_metadata(copy: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A copy of a bucket has none: each digest has the signature of the one before, and the head the last one."""
    for path in digests(copy):
        metadata_path(path).unlink()
    assert verify(copy, "--head", copy.parent / "head.json", capsys=capsys)[0] == 0
    status, lines = verify(copy, capsys=capsys)
    assert status == 1
    assert "metadata" in lines[0]
    assert lines[1].startswith("incomplete: 1 finding; 3 digests"), "only the newest digest lacks its signature"


def test_head_without_a_key_pins_nothing(copy: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """It was noted before the first digest, so the trail's own key is taken, and the output says so."""
    (copy.parent / "head.json").write_text('{"region": "us-east-1", "publicKey": "", "digests": []}')
    _, lines = verify(copy, "--head", copy.parent / "head.json", capsys=capsys)
    assert lines[2].startswith("signed by ")


def test_findings_as_json(copy: Path, capsys: pytest.CaptureFixture[str]) -> None:
    logs(copy)[0].unlink()
    status, lines = verify(copy, "--json", capsys=capsys)
    said: dict[str, Any] = json.loads("\n".join(lines))
    assert (status, said["sound"], said["digests"]) == (1, False, 3)
    assert said["findings"][0]["problem"] == "is listed in a signed digest, but missing"


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["nowhere"], "nowhere is not a directory"),
        (["."], "has no audit trail"),
        (["objects", "--head", "nothing.json"], "nothing.json: No such file"),
        (["objects", "--head", "garbage"], "this isn't what `keycluster audit head` prints"),
        (["objects", "--public-key", "garbage"], "this is not a public key"),
    ],
)
def test_mistakes_have_a_status_of_their_own(
    arguments: list[str], said: str, copy: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """One line on stderr and exit status 2, so that a script doesn't take them for a broken trail."""
    monkeypatch.chdir(copy.parent)
    (copy.parent / "garbage").write_bytes(b"{")
    if arguments == ["."]:
        monkeypatch.chdir(copy / "keycluster")
    assert main(["audit", "verify", *arguments]) == 2
    error = capsys.readouterr().err
    assert said in error
    assert "Traceback" not in error


def test_key_can_be_given(copy: Path, made: SmallTrail, capsys: pytest.CaptureFixture[str]) -> None:
    """The trail's own key is then ignored."""
    (copy.parent / "key.pem").write_bytes(to_pem(made.key.public_key))
    resign_with_own_key(copy, made)
    assert verify(copy, "--public-key", copy.parent / "key.pem", capsys=capsys)[0] == 1


@pytest.mark.slow
def test_new_file_of_1970_awaits_its_digest(copy: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A node that has just started makes such files. One with dated records doesn't pass for it."""
    record = msgspec.msgpack.encode(AuditRecord(ACCOUNT, 1, 0, "Encrypt", "", "AKIA", RequestOrigin()))
    (file,) = pack(PackRequest(REGION, "n1", "new life", 1, encode_frame([record]), {})).log_files
    path = copy / file.name
    path.parent.mkdir(parents=True)
    path.write_bytes(file.content)
    status, lines = verify(copy, capsys=capsys)
    assert (status, lines[1][:23]) == (0, "not signed yet: 2 new f")
    write_records(path, [{**records_in(path)[0], "eventTime": "2027-01-15T08:00:00Z"}])
    assert verify(copy, capsys=capsys)[1][0] == f"{file.name}: {late_from('n1')}"


def test_late_record_dated_before_the_period_is_not_missing(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Its file is outside the period, but its place in the chain is inside. Its loss or modification still shows."""
    trail = SmallTrail(tmp_path)
    trio.run(trail.make)
    since = datetime.fromtimestamp(trail.region.machine.time // SECOND, UTC).strftime("%Y-%m-%dT%H:%M")
    trail.deliver(1)
    late = tmp_path / trail.deliver(1, age_s=120)
    trail.deliver(1)
    trio.run(trail.sign)
    status, lines = verify(tmp_path, "--since", since, capsys=capsys)
    assert status == 0, lines

    write_records(late, [{**records_in(late)[0], "sourceIPAddress": "198.51.100.1"}])
    assert "record 16 of n1 doesn't have the previous record's hash" in str(
        verify(tmp_path, "--since", since, capsys=capsys)[1]
    )
    late.unlink()
    assert "record 15 of n1 is missing" in str(verify(tmp_path, "--since", since, capsys=capsys)[1])
