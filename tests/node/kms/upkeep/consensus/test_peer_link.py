"""The frames that members send each other."""

import contextlib

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from keycluster.cluster.consensus.peer_messages import Forward, ForwardReply, PeerMessage, encode_peer_message
from keycluster.cluster.leases.messages import AppliedReport
from keycluster.cluster.raft.messages import AppendEntries, Entry, EntryKind
from keycluster.cluster.schema.commands import Outcome
from keycluster.cluster.types import LogIndex, NodeId, Term
from keycluster.cluster.versions import KNOWN, Versions
from keycluster.node.kms.upkeep.consensus.peer_link import (
    LENGTH_BYTES,
    Hello,
    LeaseTiming,
    PeerProtocolError,
    Rejection,
    check_versions,
    decode_messages,
    decode_opening,
    encode_opening,
    frame_of,
)
from tests.support.node.kms.region_on_disk import TIMING

MESSAGES: list[PeerMessage] = [
    Forward(7, b"command"),
    ForwardReply(7, Outcome(ok=b"\x80")),
    ForwardReply(8, None, throttled=True),
    AppliedReport(Term(3), LogIndex(9), LogIndex(8)),
    AppendEntries(
        Term(3), 1, LogIndex(8), Term(2), LogIndex(8), (Entry(Term(3), LogIndex(9), EntryKind.COMMAND, b"x"),)
    ),
]


def body_of(frame: bytes) -> bytes:
    assert int.from_bytes(frame[:LENGTH_BYTES], "big") == len(frame) - LENGTH_BYTES
    return frame[LENGTH_BYTES:]


def test_frame_round_trip_of_every_kind() -> None:
    frame = frame_of([encode_peer_message(message) for message in MESSAGES])
    assert decode_messages(body_of(frame)) == MESSAGES


@given(st.binary(max_size=200))
def test_garbage_is_a_protocol_error(body: bytes) -> None:
    """Any input yields messages or PeerProtocolError."""
    with contextlib.suppress(PeerProtocolError):
        decode_messages(body)
    with contextlib.suppress(PeerProtocolError):
        decode_opening(body, region="us-east-1")


@given(st.data())
def test_a_changed_frame_never_escapes_as_another_error(data: st.DataObject) -> None:
    """Flipped bits and cut ends of a real frame: messages or PeerProtocolError."""
    body = bytearray(body_of(frame_of([encode_peer_message(message) for message in MESSAGES])))
    position = data.draw(st.integers(0, len(body) - 1))
    body[position] ^= 1 << data.draw(st.integers(0, 7))
    with contextlib.suppress(PeerProtocolError):
        decode_messages(bytes(body[: data.draw(st.integers(0, len(body)))]))


def test_opening_round_trip() -> None:
    """A hello and a farewell."""
    for opening in (
        Hello(KNOWN, "us-east-1", NodeId("n1"), (Term(4), LogIndex(17)), TIMING),
        Hello(KNOWN, "us-east-1", NodeId("n1"), None, TIMING),
        Rejection("removed"),
    ):
        assert decode_opening(body_of(encode_opening(opening)), region="us-east-1") == opening


def test_opening_of_another_region_is_refused() -> None:
    """Nodes of two regions don't talk by accident."""
    hello = Hello(KNOWN, "eu-west-1", NodeId("n1"), None, TIMING)
    with pytest.raises(PeerProtocolError):
        decode_opening(body_of(encode_opening(hello)), region="us-east-1")


@given(st.tuples(*[st.integers(1, 4)] * 4))
def test_both_ends_need_a_version_in_common(drawn: tuple[int, int, int, int]) -> None:
    """It doesn't matter which end dials."""
    ours, theirs = Versions(*drawn[:2]), Versions(*drawn[2:])
    common = set(range(drawn[0], drawn[1] + 1)) & set(range(drawn[2], drawn[3] + 1))
    for one, other in ((ours, theirs), (theirs, ours)):
        if common:
            check_versions(one, other)
        else:
            with pytest.raises(PeerProtocolError, match="only from the previous release"):
                check_versions(one, other)


def test_a_newer_hello_may_have_more_members() -> None:
    """A node of this release greets one of the next."""
    newer = msgspec.msgpack.encode([1, [1, 2], "us-east-1", "n2", None, [1, 2], None, "something new"])
    assert decode_opening(newer, region="us-east-1") == Hello(
        Versions(1, 2), "us-east-1", NodeId("n2"), None, LeaseTiming(1, 2)
    )
