"""Every release produces byte for byte the same results as earlier releases for the same log and requests.

All members of a region compare a hash of their state, and a region is upgraded node by node. So everything in a row or
response is a format: error messages, the command class names in some of them, and the order of encoded or hashed
fields. If these tests fail after code was moved or renamed, the code is wrong: a recording is never regenerated.

`record.py` created the files in this directory, run at the release they are named after (`tests/support/released.py`).
The modules `*scenario.py` wrote the long logs, and `short_logs.py` collected the others from a release's tests.
`samples.py` has the requests, and `recording.py` describes the formats. Each new release adds its own files.
"""

from pathlib import Path
from typing import Any
from uuid import UUID

import msgspec
import pytest
from msgspec.structs import replace

from keycluster.cluster.raft.messages import Entry, EntryKind
from keycluster.cluster.schema.commands import CommandMalformed, decode_command, decode_outcome, decode_payload
from keycluster.cluster.schema.records import Table
from keycluster.cluster.versions import encode
from keycluster.node.kms.serving.framework.invocation import Invocation
from keycluster.node.kms.serving.handlers.keys import lifecycle
from tests.cluster.recorded import short_logs
from tests.cluster.recorded.recording import RecordedRequest, Step, ask, read_log, read_requests, replay

FOLDER = Path(__file__).parent
LOGS = sorted(FOLDER.glob("log-*.json.gz"))
SHORT_LOGS = sorted(FOLDER.glob("short-logs-*.msgpack.xz"))
REQUESTS = [request for path in sorted(FOLDER.glob("requests-*.json")) for request in read_requests(path)]
assert LOGS, "a log that is lost would be a test that is skipped"
assert SHORT_LOGS, "likewise"
assert REQUESTS, "likewise"


@pytest.mark.parametrize("path", LOGS, ids=lambda path: path.name)
def test_log_of_a_release_comes_to_the_same(path: Path, tmp_path: Path) -> None:
    """Every outcome, the state's digest after every entry, and all rows at the end."""
    recorded = read_log(path)
    replayed = replay(recorded.steps, tmp_path)
    for then, now in zip(recorded.steps, replayed.steps, strict=True):
        if (now.outcome, now.digest) != (then.outcome, then.digest):
            pytest.fail(difference(then, now), pytrace=False)
    assert replayed.tables == recorded.tables


@pytest.mark.slow
@pytest.mark.parametrize("path", SHORT_LOGS, ids=lambda path: path.name)
def test_logs_of_a_releases_tests_come_to_the_same(path: Path) -> None:
    """Every outcome, and all rows at the end of each log."""
    differences = []
    for then in short_logs.read_short_logs(path):
        now = short_logs.replay(then.test, then.entries, then.planted)
        for entry, was, is_now in zip(then.entries, then.outcomes, now.outcomes, strict=True):
            if was != is_now:
                expected, found = from_difference(shown_outcome(was), shown_outcome(is_now))
                differences.append(f"{then.test}, {command_name(entry)}\n  expected: {expected}\n  found:    {found}")
        if now.outcomes == then.outcomes and now.rows != then.rows:
            differences.append(f"{then.test}: the rows differ")
    if differences:
        pytest.fail("\n".join(differences[:20]), pytrace=False)


@pytest.mark.parametrize("recorded", REQUESTS, ids=lambda recorded: recorded.operation)
def test_request_comes_to_the_same_hash_and_command(recorded: RecordedRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """A repeat may reach a node of another release than the first copy did."""
    monkeypatch.setattr(lifecycle, "_new_key_id", key_id_without_time)  # As in the recording. The token binds the id.
    now = ask(recorded.operation, recorded.request)
    if now.params_hash != recorded.params_hash:
        pytest.fail("The request's parameters hash otherwise: a repeat at another node is refused.", pytrace=False)
    expected = as_served(recorded)
    if now.command != expected:
        was, is_now = (shown_message(command) for command in (expected, now.command))
        pytest.fail(f"The request makes another command.\n  expected: {was}\n  found:    {is_now}", pytrace=False)


def key_id_without_time(call: Invocation) -> str:
    return str(UUID(bytes=call.node.entropy.random_bytes(16), version=4))


def as_served(recorded: RecordedRequest) -> bytes | None:
    """Returns the recorded command with the lockout flag, which version 1 dropped."""
    if recorded.command is None or not recorded.request.get("BypassPolicyLockoutSafetyCheck"):
        return recorded.command
    command = decode_command(recorded.command)
    return encode(replace(command, body=replace(command.body, bypasses_lockout_check=True)))


def difference(then: Step, now: Step) -> str:
    """Describes the difference. It never shows bytes, because commands and rows contain sealed secrets."""
    lines = [f"Entry {then.entry.index}, {command_name(then.entry)}, comes to something else."]
    if now.outcome != then.outcome:
        was, is_now = from_difference(shown_outcome(then.outcome), shown_outcome(now.outcome))
        lines += [f"  expected: {was}", f"  found:    {is_now}"]
    if now.digest != then.digest:
        tables = [table.name for table in Table if now.written.get(table) != then.written.get(table)]
        lines.append(f"  rows that differ are in: {', '.join(tables)}")
    return "\n".join(lines)


def command_name(entry: Entry) -> str:
    if entry.kind is not EntryKind.COMMAND:
        return entry.kind.name
    try:
        return type(decode_payload(entry.payload).command.body).__name__
    except CommandMalformed as malformed:
        return str(malformed)


def shown_outcome(encoded: bytes | None) -> str:
    if encoded is None:
        return "none"
    outcome = decode_outcome(encoded)
    if outcome.ok is None:
        return f"{outcome.error_code}: {outcome.error_message}"
    return f"success, {shown_message(outcome.ok)}"


def shown_message(encoded: bytes | None) -> str:
    return "none" if encoded is None else str(without_bytes(msgspec.msgpack.decode(encoded)))


def without_bytes(value: Any) -> Any:
    if isinstance(value, bytes):
        return f"<{len(value)} bytes>"
    if isinstance(value, dict):
        return {name: without_bytes(member) for name, member in value.items()}
    return [without_bytes(member) for member in value] if isinstance(value, list) else value


def from_difference(one: str, other: str) -> tuple[str, str]:
    """Both from a little before where they part: some refusals quote 8,000 characters first."""
    parts = (place for place, (a, b) in enumerate(zip(one, other, strict=False)) if a != b)
    start = next(parts, min(len(one), len(other))) - 200
    if start <= 0:
        return one[:500], other[:500]
    return f"…{one[start : start + 500]}", f"…{other[start : start + 500]}"
