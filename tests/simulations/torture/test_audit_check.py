"""Checks that every response to a client has its audit record."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
import pytest

from keycluster.cluster.wire.errors import (
    AccessDeniedException,
    DisabledException,
    KeyUnavailableException,
    ThrottlingException,
)
from keycluster.cluster.wire.operations import DecryptResponse, ListKeysResponse
from keycluster.node.kms.audit.frames import encode_frame, segment_name
from keycluster.node.kms.config import AuditConfig, NodeConfig, load_config
from keycluster.simulations.benchmarks.trail_search import deliver
from keycluster.simulations.torture.audit_check import ReceivedResponses
from keycluster.simulations.torture.records import Record, read_records
from keycluster.simulations.workload.aws_http import Response
from keycluster.trail.reading.files import DamagedFile
from tests.support.trail.reading.delivered import arn, record

ID = bytes(range(16))
UUID = "00010203-0405-0607-0809-0a0b0c0d0e0f"
DECRYPTED = DecryptResponse(key_id=arn("k"), plaintext=b"", encryption_algorithm="SYMMETRIC_DEFAULT")


def recorded(operation: str, **members: Any) -> Record:
    """Returns a record as it appears in a file."""
    event = {"eventID": "e", "eventTime": "2026-12-20T04:00:00Z", "eventName": operation, **members}
    return msgspec.convert(event, Record)


def missing(
    answers: ReceivedResponses, *records: Record, journal: Sequence[bytes] = (), shown: Sequence[str] = ()
) -> list[str]:
    return [failure.message for failure in answers.check(records, journal, shown_keys=shown)]


def test_answer_of_the_aws_api_is_found_by_its_id() -> None:
    """Another response's record doesn't count."""
    answers = ReceivedResponses()
    answers.hear_aws("Encrypt", Response(200, {"x-amzn-requestid": UUID}, b"{}", True))
    assert missing(answers, recorded("Encrypt", requestID=UUID)) == []
    other = recorded("Encrypt", requestID=UUID.replace("f", "e"))
    assert missing(answers, other) == [f"Encrypt was answered without a record: {ID.hex()}"]


def test_change_is_found_by_the_id_that_its_client_chose() -> None:
    answers = ReceivedResponses()
    answers.hear_native("DisableKey", ListKeysResponse(keys=(), truncated=False), ID)
    assert missing(answers, recorded("DisableKey", requestID=UUID)) == []
    assert missing(answers) == [f"DisableKey was answered without a record: {ID.hex()}"]


def test_calls_without_an_id_are_counted() -> None:
    """They are counted by operation and key, or by operation and error. Extra records aren't a finding."""
    answers = ReceivedResponses()
    for _ in range(3):
        answers.hear_native("Decrypt", DECRYPTED, None)
    answers.hear_native("Decrypt", DisabledException("no"), None)
    used = recorded("Decrypt", resources=[{"ARN": arn("k")}])
    other = recorded("Decrypt", resources=[{"ARN": arn("other")}])
    refused = recorded("Decrypt", errorCode="DisabledException", resources=[{"ARN": arn("k")}])
    assert missing(answers, used, used, used, used, refused) == []
    assert missing(answers, used, used, other, refused) == ["Decrypt k was answered without a record, times 1"]
    assert missing(answers, used, used, used) == ["Decrypt DisabledException was answered without a record, times 1"]


@pytest.mark.parametrize("code", ["AccessDenied", "AccessDeniedException"])
def test_denial_is_found_by_either_code(code: str) -> None:
    answers = ReceivedResponses()
    answers.hear_native("Decrypt", AccessDeniedException("no"), None)
    assert missing(answers, recorded("Decrypt", errorCode=code)) == []


def test_answers_that_are_recorded_together_are_left_out() -> None:
    """So are responses from nodes that can't serve."""
    answers = ReceivedResponses()
    for refusal in (ThrottlingException("slowly"), KeyUnavailableException("elsewhere")):
        answers.hear_native("Decrypt", refusal, None)
        answers.hear_aws("Decrypt", Response(refusal.status, {}, b'{"__type":"%b"}' % refusal.code.encode(), True))
    assert (answers.count, missing(answers)) == (0, [])


def test_key_that_is_there_must_have_been_created() -> None:
    """Its creation must be audited, or be in the region's journal until then."""
    answers, made = ReceivedResponses(), {"keyMetadata": {"arn": arn("seen")}}
    finding = "a key is there, and no record tells of its creation: seen"
    assert missing(answers, shown=("seen",)) == [finding]
    assert missing(answers, recorded("CreateKey", errorCode="X", responseElements=made), shown=("seen",)) == [finding]
    assert missing(answers, recorded("CreateKey", responseElements=made), shown=("seen",)) == []
    assert missing(answers, journal=(b"..." + arn("seen").encode(),), shown=("seen",)) == []


@pytest.fixture
def node(tmp_path: Path) -> NodeConfig:
    """A node with one record in both a file and its spool, and another only in its spool."""
    (tmp_path / "node.toml").write_text(
        'region = "us-east-1"\nnode = "n1"\naz = "a"\nrole = "voter"\ndata = "data"\n'
        '[seal]\nkind = "key-file"\npath = "seal.key"\n'
        '[peer]\nlisten = "127.0.0.1:1"\n[native]\nlisten = "127.0.0.1:2"\n[aws]\nlisten = "127.0.0.1:3"\n'
    )
    config = load_config(tmp_path / "node.toml")
    assert config.audit == AuditConfig()
    first, second = (
        record(number, "2026-12-20T04:00", parameters=(arn("k"), None, None), resource=arn("k"), request_id=UUID)
        for number in (1, 2)
    )
    deliver(config.data / "objects", [first])
    spool = config.data / "audit"
    spool.mkdir()
    frames = encode_frame([msgspec.msgpack.encode(first)]), encode_frame([msgspec.msgpack.encode(second)])
    (spool / segment_name("a", 1)).write_bytes(b"".join(frames))
    (spool / "a.heads").touch()
    return config


def test_records_are_read_once(node: NodeConfig) -> None:
    """Records from files and spools are read in the same form."""
    first, second = read_records([node])
    assert (first.chain.number, second.chain.number) == (1, 2)
    assert (first.request_id, first.key) == (second.request_id, second.key) == (UUID, arn("k"))


def test_damaged_spool_is_a_finding(node: NodeConfig) -> None:
    """Its remaining records would hide the loss."""
    path = node.data / "audit" / segment_name("a", 1)
    path.write_bytes(b"?" + path.read_bytes())
    with pytest.raises(DamagedFile):
        list(read_records([node]))
