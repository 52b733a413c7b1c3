"""The nodes' logs reveal the outcome of writes that got no response, so that checkers can use it."""

import msgspec
import pytest

from keycluster.cluster.raft.messages import COMMAND, Entry
from keycluster.cluster.schema.commands import Caller, Outcome, encode_command, stamp
from keycluster.cluster.schema.keys.lifecycle import EnableKey
from keycluster.cluster.types import AccountId, ClusterTime, KeyId, LogIndex, Term
from keycluster.cluster.wire.operations import Tag, TagResourceRequest
from keycluster.node.kms.serving.api.aws import request_id_of
from keycluster.simulations.checkers import history
from keycluster.simulations.checkers.check import check_linearizability
from keycluster.simulations.checkers.currency import check_currency
from keycluster.simulations.checkers.history import NEVER, NOT_MADE, Call, OutcomeKind, ok, refused, unknown
from keycluster.simulations.region.checks.unanswered import UnansweredWrites
from tests.support.simulations.checkers.histories import Script, described

KEY = "00000000-0000-4000-8000-00000000000a"
OF_KEY = {"KeyId": KEY}
ID = "ab" * 16
CALLER = Caller(AccountId("123456789012"), "arn:aws:iam::123456789012:root", "AKIA", 1, "a client")
MADE, REFUSED = Outcome(ok=b""), Outcome(error_code="NotFoundException")


def _entry(index: int, request_id: str = ID) -> Entry:
    command = encode_command(EnableKey(KeyId(KEY)), CALLER, request_id=bytes.fromhex(request_id))
    return Entry(Term(1), LogIndex(index), COMMAND, stamp(command, ClusterTime(1), 1))


def _script() -> Script:
    script = Script(account=CALLER.account)
    script.do("CreateKey", {}, ok({"KeyMetadata": described(KEY)}), request_id="native/" + "01" * 16)
    return script


def _lost(script: Script, operation: str = "DisableKey", api: str = "native") -> Call:
    return script.do(operation, OF_KEY, unknown("DeadlineExceeded"), request_id=f"{api}/{ID}")


def _use(script: Script) -> None:
    script.do("Encrypt", {**OF_KEY, "Plaintext": b"x"}, ok({**OF_KEY, "CiphertextBlob": bytes(64)}))


def test_use_after_a_lost_answer_to_a_settled_change_is_found() -> None:
    """The write is settled although its caller never heard, so a node that ignores it is wrong."""
    script = _script()
    unanswered = UnansweredWrites(script.history)
    lost = _lost(script)
    unanswered.moved([_entry(5)], [MADE])
    _use(script)  # Not settled yet, so some node may lack it.
    unanswered.settled(LogIndex(5))
    script.do("ListKeyPolicies", OF_KEY)
    _use(script)
    assert check_currency(script.history) == []
    unanswered.resolve()
    assert lost.made < NEVER
    assert len(check_currency(script.history)) == 1


def test_effect_of_a_change_that_no_node_ever_made_is_found() -> None:
    """A client that gave up can't know that the write was never applied, but the nodes do."""
    script = _script()
    unanswered = UnansweredWrites(script.history)
    lost = _lost(script)
    unanswered.moved([_entry(5)], [REFUSED])
    script.do("DescribeKey", OF_KEY, ok({"KeyMetadata": described(KEY, KeyState="Disabled", Enabled=False)}))
    assert check_linearizability(script.history) == []
    unanswered.resolve()
    assert lost.made == NOT_MADE
    assert len(check_linearizability(script.history)) == 1


def test_read_that_misses_a_settled_change_is_found() -> None:
    """The write may take effect at any time before it is settled, but not later."""
    script = _script()
    unanswered = UnansweredWrites(script.history)
    _lost(script)
    unanswered.moved([_entry(5)], [MADE])
    script.do("DescribeKey", OF_KEY, ok({"KeyMetadata": described(KEY)}))
    unanswered.settled(LogIndex(7))
    script.do("ListKeyPolicies", OF_KEY)
    script.do("DescribeKey", OF_KEY, ok({"KeyMetadata": described(KEY)}))
    assert check_linearizability(script.history) == []
    unanswered.resolve()
    assert len(check_linearizability(script.history)) == 1


def test_nothing_is_said_of_what_is_not_known() -> None:
    """An entry that no checker saw may be the write in question."""
    script = _script()
    unanswered = UnansweredWrites(script.history)
    lost = _lost(script)
    unanswered.moved([_entry(index, "cd" * 16) for index in (5, 7)], [MADE, MADE])
    unanswered.resolve()
    assert (lost.kind, lost.made) == (OutcomeKind.UNKNOWN, NEVER)


@pytest.mark.parametrize("is_made", [True, False])
@pytest.mark.parametrize("outcome", [unknown("DeadlineExceeded"), refused("UnrecognizedClientException")])
def test_change_by_the_aws_api_is_known_by_the_id_that_the_server_makes(
    outcome: history.Outcome, is_made: bool
) -> None:
    """That holds even if the caller got an error, because an earlier attempt may have been applied."""
    script = _script()
    unanswered = UnansweredWrites(script.history)
    arguments = {**OF_KEY, "Tags": ({"TagKey": "a", "TagValue": "b"},)}
    lost = script.do("TagResource", arguments, outcome, request_id=f"aws/{ID}")
    body = msgspec.json.encode(TagResourceRequest(key_id=KEY, tags=(Tag(tag_key="a", tag_value="b"),)))
    made = request_id_of("TagResource", body, ID.encode()).hex()
    unanswered.moved([_entry(5, made if is_made else ID)], [MADE])
    unanswered.settled(LogIndex(5))
    unanswered.resolve()
    assert (lost.outcome, lost.made) == (outcome, script.history.events if is_made else NOT_MADE)


@pytest.mark.parametrize("operation", ["DisableKey", "CreateAccessKey"])
def test_id_with_two_meanings_tells_of_the_one_that_was_answered(operation: str) -> None:
    """Otherwise it is unknown which of the two requests an entry belongs to."""
    script = _script()
    unanswered = UnansweredWrites(script.history)
    first, second = _lost(script, operation), _lost(script, "EnableKey")
    unanswered.moved([_entry(5)], [MADE])
    unanswered.settled(LogIndex(5))
    unanswered.resolve()
    assert (first.made, second.made) == (NEVER, NEVER)
    script.do(operation, OF_KEY, request_id=f"native/{ID}")
    unanswered.resolve()
    assert (first.made, second.made) == (NEVER, NOT_MADE)


def test_entries_count_once_however_many_nodes_apply_them() -> None:
    """The first node to apply an entry reports it. A retry with the same id has no effect."""
    script = _script()
    unanswered = UnansweredWrites(script.history)
    lost = _lost(script)
    unanswered.moved([_entry(5)], [MADE])
    unanswered.settled(LogIndex(5))
    settled = script.history.events
    script.do("ListKeyPolicies", OF_KEY)
    unanswered.moved([_entry(5), _entry(6)], [MADE, MADE])
    unanswered.settled(LogIndex(6))
    unanswered.resolve()
    assert lost.made == settled


def test_refusal_that_a_repeat_was_told_may_be_as_old_as_the_first() -> None:
    """The region remembers the first outcome, so the state at the time of the retry doesn't matter."""
    script = _script()
    unanswered = UnansweredWrites(script.history)
    script.do("DisableKey", OF_KEY)
    lost = _lost(script, "RotateKeyOnDemand")
    unanswered.moved([_entry(5)], [REFUSED])
    script.do("EnableKey", OF_KEY)
    script.do("RotateKeyOnDemand", OF_KEY, refused("DisabledException"), request_id=f"native/{ID}")
    unanswered.resolve()
    assert lost.kind is OutcomeKind.UNKNOWN
    assert check_linearizability(script.history) == []
