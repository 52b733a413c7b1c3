"""Join requests and responses are authenticated, tamper-proof and canonically encoded."""

import hashlib
import hmac
from functools import partial

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from keycluster.cluster.schema.region.members import MemberRole
from keycluster.cluster.types import NodeId
from keycluster.node.common.seals.sealing import Contact
from keycluster.node.kms.upkeep.consensus.peer_link import LeaseTiming
from keycluster.node.kms.upkeep.membership.join_messages import (
    PAYLOAD_BYTES_MAX,
    VERSION,
    Admission,
    JoinMalformed,
    JoinRequest,
    answer,
    ask,
    is_question_proven,
    read_answer,
    read_question,
)

SECRET, CERTIFICATE = b"s" * 32, b"the server's certificate"
REQUEST = JoinRequest(
    version=VERSION,
    token_id=b"i" * 16,
    nonce=b"n" * 32,
    region="us-east-1",
    node=NodeId("n2"),
    az="b",
    role=MemberRole.LEARNER,
    peer_public_key=b"peer",
    native_public_key=b"native",
    wrap_public_key=b"w" * 32,
    peer_address="h:1",
    native_address="h:2",
    aws_address="h:3",
    timing=LeaseTiming(1, 2),
)
ADMISSION = Admission(
    version=VERSION,
    peer_certificate=b"pc",
    native_certificate=b"nc",
    peer_ca=b"pca",
    client_ca=b"cca",
    wraps=((1, b"wrapped"),),
    contacts=(Contact(NodeId("n1"), b"key", "h:1"),),
)
QUESTION = ask(REQUEST, secret=SECRET, server_certificate=CERTIFICATE)
ANSWER = answer(ADMISSION, question=QUESTION, secret=SECRET, server_certificate=CERTIFICATE)


def proven(question: bytes, *, secret: bytes = SECRET, certificate: bytes = CERTIFICATE) -> bool:
    return is_question_proven(question, secret=secret, server_certificate=certificate)


def read(
    payload: bytes, *, question: bytes = QUESTION, secret: bytes = SECRET, certificate: bytes = CERTIFICATE
) -> Admission:
    return read_answer(payload, question=question, secret=secret, server_certificate=certificate)


def test_both_ends_understand_each_other() -> None:
    """Requests and responses round-trip."""
    assert read_question(QUESTION) == REQUEST
    assert proven(QUESTION)
    assert read(ANSWER) == ADMISSION


def test_question_counts_for_its_token_and_server_alone() -> None:
    """Another secret, or another certificate between the two, and the proof is worth nothing."""
    assert not proven(QUESTION, secret=b"t" * 32)
    assert not proven(QUESTION, certificate=b"somebody between")


def test_answer_counts_for_its_question_and_server_alone() -> None:
    """A response to another request, or one received through another certificate, is rejected."""
    other = ask(replace(REQUEST, nonce=b"m" * 32), secret=SECRET, server_certificate=CERTIFICATE)
    for attempt in (
        partial(read, ANSWER, question=other),
        partial(read, ANSWER, secret=b"t" * 32),
        partial(read, ANSWER, certificate=b"somebody between"),
    ):
        with pytest.raises(JoinMalformed, match="not from the token's region"):
            attempt()


def test_proofs_are_as_documented() -> None:
    """The proof covers key, label, side, certificate and message, in the order of the module's docstring."""
    key = hmac.digest(SECRET, b"keycluster-join-1", "sha256")
    said = b"keycluster/join/1", hashlib.sha256(CERTIFICATE).digest()
    body, proof = msgspec.msgpack.decode(QUESTION)
    assert proof == hmac.digest(key, said[0] + b"\x01" + said[1] + body, "sha256")
    body, proof = msgspec.msgpack.decode(ANSWER)
    asked = hashlib.sha256(QUESTION).digest()
    assert proof == hmac.digest(key, said[0] + b"\x02" + said[1] + asked + body, "sha256")


def test_proof_of_one_side_is_not_the_others() -> None:
    """A request reflected as a response proves nothing."""
    with pytest.raises(JoinMalformed, match="not from the token's region"):
        read(QUESTION)


def test_every_altered_byte_of_a_question_is_found() -> None:
    """Each byte counts: keys, addresses, role and proof."""
    for at in range(len(QUESTION)):
        altered = QUESTION[:at] + bytes([QUESTION[at] ^ 1]) + QUESTION[at + 1 :]
        try:
            assert not proven(altered), at
        except JoinMalformed:
            continue


def test_every_altered_byte_of_an_answer_is_found() -> None:
    """No part of an altered response is used."""
    for at in range(len(ANSWER)):
        with pytest.raises(JoinMalformed):
            read(ANSWER[:at] + bytes([ANSWER[at] ^ 1]) + ANSWER[at + 1 :])


@pytest.mark.slow
@settings(max_examples=500)
@given(
    st.binary(max_size=200)
    | st.integers(0, len(QUESTION) - 1).map(lambda length: QUESTION[:length])
    | st.binary(min_size=1, max_size=3).map(lambda tail: QUESTION + tail)
    | st.tuples(st.binary(max_size=100), st.binary(min_size=32, max_size=32)).map(msgspec.msgpack.encode)
)
def test_parser_takes_no_garbage(content: bytes) -> None:
    """Invalid requests are rejected, and not echoed."""
    with pytest.raises(JoinMalformed):
        read_question(content)


@given(
    field=st.sampled_from(
        [("region", ""), ("node", "n" * 65), ("token_id", b"i" * 15), ("nonce", b""), ("wrap_public_key", b"w"),
         ("peer_public_key", b"p" * 201), ("peer_address", "a" * 301), ("version", 0), ("role", "king")]
    )
)  # fmt: skip
def test_unfit_fields_are_refused(field: tuple[str, object]) -> None:
    """Every field has a bound, since the sender isn't authenticated yet."""
    name, value = field
    question = ask(replace(REQUEST, **{name: value}), secret=SECRET, server_certificate=CERTIFICATE)
    with pytest.raises(JoinMalformed):
        read_question(question)


def test_longer_than_a_frame_is_refused() -> None:
    """It is neither decoded nor encoded."""
    with pytest.raises(JoinMalformed, match="too long"):
        read_question(bytes(PAYLOAD_BYTES_MAX + 1))
    contact = Contact(NodeId("n"), b"k" * 91, "a" * 200 + ":1")
    large = replace(ADMISSION, contacts=(contact,) * 100)
    with pytest.raises(JoinMalformed, match="bytes; the limit is"):
        answer(large, question=QUESTION, secret=SECRET, server_certificate=CERTIFICATE)


def test_other_version_is_named() -> None:
    """Nodes of different versions say so."""
    newer = answer(replace(ADMISSION, version=9), question=QUESTION, secret=SECRET, server_certificate=CERTIFICATE)
    with pytest.raises(JoinMalformed, match="version 9"):
        read(newer)
