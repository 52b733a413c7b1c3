"""No record can hold up its segment, and records of release 0.2.0 keep their text."""

import gzip
import json
from pathlib import Path

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.node.kms.audit import packing
from keycluster.node.kms.audit.frames import encode_frame
from keycluster.node.kms.audit.packing import Companion, PackRequest, PackResult, pack
from keycluster.node.kms.audit.record import VERSION, AuditRecord, RecordedCaller, RequestOrigin
from keycluster.node.kms.audit.recorder import AuditRecorder
from keycluster.trail.checking.record_chains import breaks_in, pieces_in
from keycluster.trail.reading.events import decode_events
from tests.support.node.kms.serving.api.region import KeptAtOnce

ACCOUNT = "111122223333"
SHA256_BY_0_2_0 = "50237760844a033fb8c72e95a6fad89677746ecea16482c54025e5be77500d07"
"""SHA-256 of the file that commit 73672c9 packs from segment-0.2.0.spool.gz, which has two records per operation."""

TEXTS = st.text(max_size=8) | st.sampled_from([":key/", "x:key/y", "a:b:c:d:e:key/f g", "AROA", "\n"])
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats() | TEXTS | st.binary(max_size=4),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS | st.just("Date"), inner, max_size=3),
    max_leaves=5,
)


def record(number: int, operation: str = "DescribeKey", **fields) -> AuditRecord:
    return AuditRecord(ACCOUNT, number, 18 * 10**17, operation, "", "AKIA", RequestOrigin("192.0.2.1"), **fields)


def packed(segment: bytes) -> PackResult:
    return pack(PackRequest("us-east-1", "n1", "life", 1, segment, {}))


def delivered(*records: AuditRecord) -> tuple[list[dict], int]:
    """The records in their file, whose chain must be whole, and how many are minimal."""
    result = packed(encode_frame([msgspec.msgpack.encode(one) for one in records]))
    [file] = result.log_files
    content = gzip.decompress(file.content)
    pieces, count = pieces_in(file.name, content)
    assert (count, list(breaks_in(pieces))) == (len(records), [])
    return json.loads(content)["Records"], result.minimal_records


def batch(*segments: list[AuditRecord]) -> PackResult:
    first, *others = (encode_frame(list(map(msgspec.msgpack.encode, records))) for records in segments)
    companions = tuple(Companion(f"life{number}", content, {}) for number, content in enumerate(others))
    return pack(PackRequest("us-east-1", "n1", "life", 1, first, {}, companions))


def test_small_files_take_none_of_the_memory_for_summaries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packing, "FILE_MEMORY_MAX", 200_000)
    busy = [record(number, parameters=(f"alias/{number % 20}",), version=VERSION) for number in range(1, 1_000)]
    quiet = [msgspec.structs.replace(busy[0], account=f"{number:012}") for number in range(1, 1_200)]
    assert [summary.name.split("/")[1] for summary in batch(busy + quiet).summaries] == [ACCOUNT]


def test_a_batch_has_no_larger_file_than_a_full_segment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packing, "FILE_BYTES_MAX", 500_000)
    busy = [record(number, version=VERSION) for number in range(1, 401)]
    quiet = msgspec.structs.replace(busy[0], account="444455556666")
    files = batch(*[[*busy, quiet]] * 4).log_files
    assert len({file.name for file in files}) == len(files) > 2
    assert max(len(gzip.decompress(file.content)) for file in files) <= 600_000
    assert [file.records for file in files if file.account != ACCOUNT] == [4]
    pieces = [piece for file in files[:-1] for piece in pieces_in(file.name, gzip.decompress(file.content))[0]]
    assert ([(piece.first, piece.last) for piece in pieces], list(breaks_in(pieces))) == ([(1, 400)] * 4, [])


def test_records_of_0_2_0_are_rendered_as_it_did() -> None:
    """It may have delivered them just before the upgrade. With another text they would be there twice, and differ."""
    [file] = packed(gzip.decompress((Path(__file__).parent / "segment-0.2.0.spool.gz").read_bytes())).log_files
    assert file.sha256 == SHA256_BY_0_2_0


def test_record_that_stopped_0_2_0_is_delivered_whole() -> None:
    [event], minimal = delivered(record(1, parameters=("x:key/y",), error="NotFoundException"))
    assert (event["requestParameters"], event.get("resources"), minimal) == ({"keyId": "x:key/y"}, None, 0)


def test_record_that_cannot_be_rendered_is_minimal_and_counted() -> None:
    caller = RecordedCaller(f"arn:aws:iam::{ACCOUNT}:user/alice", "AIDA")
    broken = record(2, "TagResource", parameters=("key", 5), error="TagException", caller=caller, version=VERSION)
    events, minimal = delivered(record(1), broken, record(3))
    assert minimal == 1
    assert [event["additionalEventData"]["keycluster"].get("minimal") for event in events] == [None, True, None]
    [event] = decode_events(json.dumps({"Records": events[1:2]}).encode())
    assert (event.event_name, event.error_code, event.user_identity.arn) == (
        "TagResource",
        "TagException",
        caller.principal,
    )


def test_record_that_cannot_be_decoded_does_not_take_its_frame_along() -> None:
    events, minimal = delivered(record(1), record(2, resource=5), record(3))
    assert (minimal, [event["eventName"] for event in events]) == (1, 3 * ["DescribeKey"])


def test_record_that_cannot_be_encoded_is_minimal() -> None:
    spool = KeptAtOnce()
    AuditRecorder(spool, cluster_time=lambda: None).note_region_event(
        "Event", event=bytes(16), time=1, shown={"N": 2**70}
    )
    assert [one.is_minimal for one in spool.records] == [True]


@pytest.mark.slow
@settings(max_examples=300)
@given(
    operation=st.sampled_from(sorted(OPERATIONS)) | TEXTS,
    fields=st.fixed_dictionaries(
        {
            "parameters": st.lists(VALUES, max_size=12),
            "resource": TEXTS,
            "material": VALUES,
            "shown": VALUES,
            "error": TEXTS,
            "message": TEXTS,
            "caller": st.none() | st.builds(RecordedCaller, TEXTS, TEXTS, st.none()),
            "version": st.sampled_from([1, VERSION]),
        }
    ),
)
def test_any_record_is_delivered(operation: str, fields: dict) -> None:
    delivered(record(1, operation, **fields), record(2))
