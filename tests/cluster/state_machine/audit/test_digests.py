"""Audit trail digests list every file, and every leader produces the same digests."""

from typing import Any

import pytest
from msgspec.structs import replace

from keycluster.cluster.schema.audit.digests import (
    AnnouncedFile,
    AnnounceFiles,
    BeginDigest,
    CreateDigestKey,
    DigestRecord,
    EndDigest,
    load_audit_chain,
    load_digest_key,
)
from keycluster.cluster.schema.commands import CommandBody
from keycluster.cluster.schema.records import Table
from keycluster.cluster.state_machine.audit.digests import FILES_PER_COMMAND_MAX, FILES_PER_DIGEST_MAX, files_of
from keycluster.cluster.types import SECOND, ClusterTime
from tests.support.context_on_memory import ACCOUNT, NOW, OTHER_ACCOUNT
from tests.support.key_machine import KeyMachine
from tests.support.newest_machine import NewestMachine

NOBODY_BEFORE = ClusterTime(0)

OF_EVERY_COMMAND = {Table.CLOCK: {}, Table.TERMS: {}}


def file(number: int, account: str = ACCOUNT, **fields: Any) -> AnnouncedFile:
    made = AnnouncedFile(
        account=account,  # type: ignore[arg-type]
        bucket="keycluster",
        name=f"AWSLogs/{number}.json.gz",
        sha256=number.to_bytes(32, "big"),
        oldest=NOW,
        newest=NOW,
    )
    return replace(made, **fields)


class DigestMachine(NewestMachine):
    def begun(self) -> DigestRecord:
        begun = load_audit_chain(self.state, ACCOUNT).begun
        assert begun is not None
        return begun

    def named(self) -> list[str]:
        return [record.name for _, record in files_of(self.state, ACCOUNT, self.begun())]


def begin(instead_of: ClusterTime = NOBODY_BEFORE) -> BeginDigest:
    return BeginDigest(ACCOUNT, "keycluster", "", instead_of)


def end(digest: DigestRecord) -> EndDigest:
    return EndDigest(ACCOUNT, digest.end, b"h" * 32, b"signature")


def test_digest_names_what_was_announced_before_it_began() -> None:
    """Later files go into the next digest, which begins where this one ends."""
    region = DigestMachine()
    region.does(AnnounceFiles((file(1), file(2, OTHER_ACCOUNT), file(3))))
    region.pass_time(1.5)
    region.does(begin())
    first = region.begun()
    region.does(AnnounceFiles((file(4),)))
    assert region.named() == ["AWSLogs/1.json.gz", "AWSLogs/3.json.gz"]
    assert (first.start, first.end) == (NOW, NOW + SECOND)
    region.does(end(first))
    chain = load_audit_chain(region.state, ACCOUNT)
    assert (chain.begun, chain.newest) == (None, replace(first, sha256=b"h" * 32, signature=b"signature"))
    region.pass_time(3600)
    region.does(begin())
    assert region.named() == ["AWSLogs/4.json.gz"]
    assert region.begun().start == first.end
    region.does(end(region.begun()))
    assert len(region.rows()[Table.AUDIT_FILES]) == 1, "the other account's"


def test_repeated_steps_change_nothing() -> None:
    """Two nodes may take themselves for the leader, and a command may be proposed twice."""
    region = DigestMachine()
    region.does(begin())
    assert Table.AUDIT_CHAINS not in region.rows(), "nothing to name"
    region.does(AnnounceFiles((file(1),)), begin())
    rows, first = region.rows(), region.begun()
    region.pass_time(60)
    region.does(begin(), EndDigest(ACCOUNT, ClusterTime(first.end + SECOND), b"h" * 32, b"s"))
    assert region.rows() | OF_EVERY_COMMAND == rows | OF_EVERY_COMMAND
    region.does(end(first))
    rows = region.rows()
    region.does(end(first), begin(first.end))
    assert region.rows() | OF_EVERY_COMMAND == rows | OF_EVERY_COMMAND


def test_digest_that_cannot_be_stored_begins_anew() -> None:
    """The retry has another end time, and thus another name, and includes the files announced meanwhile."""
    region = DigestMachine()
    region.does(AnnounceFiles((file(1),)), begin())
    taken = region.begun()
    region.does(AnnounceFiles((file(2),)), begin(taken.end))
    assert region.begun().end == taken.end + SECOND
    assert len(region.named()) == 2


def test_two_digests_in_one_second_have_different_names() -> None:
    """More files than one digest has. The time of the second one is a second later."""
    region = DigestMachine()
    files = tuple(map(file, range(FILES_PER_COMMAND_MAX)))
    region.does(*[AnnounceFiles(files)] * (FILES_PER_DIGEST_MAX // FILES_PER_COMMAND_MAX + 1), begin())
    first = region.begun()
    assert len(region.named()) == FILES_PER_DIGEST_MAX
    region.does(end(first), begin())
    assert len(region.named()) == FILES_PER_COMMAND_MAX
    assert region.begun().end == first.end + SECOND


def test_first_key_stays() -> None:
    """Signatures of the first one would be worth nothing otherwise."""
    region = DigestMachine()
    region.does(CreateDigestKey(b"first", b"sealed"), CreateDigestKey(b"second", b"sealed"))
    key = load_digest_key(region.state)
    assert key is not None
    assert key.public_key == b"first"


@pytest.mark.parametrize(
    "body",
    [
        AnnounceFiles(()),
        AnnounceFiles((file(1),) * (FILES_PER_COMMAND_MAX + 1)),
        AnnounceFiles((file(1, "12"),)),
        AnnounceFiles((file(1, bucket="a/b"),)),
        AnnounceFiles((file(1, name="x" * 1_025),)),
        AnnounceFiles((file(1, sha256=b""),)),
        AnnounceFiles((file(1, oldest=ClusterTime(NOW + 1)),)),
        CreateDigestKey(b"", b"sealed"),
        CreateDigestKey(b"public", b"s" * 4_097),
        BeginDigest(ACCOUNT, "", "", NOBODY_BEFORE),
        EndDigest(ACCOUNT, NOW, b"h" * 31, b"signature"),
        EndDigest(ACCOUNT, NOW, b"h" * 32, b""),
    ],
)
def test_malformed_commands_are_refused(body: CommandBody) -> None:
    """They leave no rows behind."""
    region = DigestMachine()
    before = region.rows() | OF_EVERY_COMMAND
    assert region.code(body, caller=region.region_speaks) == "ValidationException"
    assert region.rows() | OF_EVERY_COMMAND == before


def test_region_in_version_1_knows_none_of_this() -> None:
    """Its older members could not apply it. And no caller may do it in any version."""
    machine, region = KeyMachine(), DigestMachine()
    for body in (AnnounceFiles((file(1),)), CreateDigestKey(b"p", b"s"), begin(), EndDigest(ACCOUNT, NOW, b"", b"")):
        assert machine.code(body, caller=machine.region_speaks) == "KMSInternalException"
        assert region.code(body) == "AccessDeniedException"
