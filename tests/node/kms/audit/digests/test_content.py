"""A digest's bytes depend only on the region's state, and are compatible with CloudTrail's readers."""

import gzip
import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keycluster.cluster.schema.audit.digests import AuditFileRecord, DigestRecord
from keycluster.cluster.types import SECOND, AccountId, ClusterTime, LogIndex
from keycluster.node.kms.audit.digests.content import Digest, make_digest, pack_stored
from keycluster.node.kms.audit.digests.signing_key import SPEC, DigestKey
from keycluster.simulations.region.environment.entropy import SimEntropy

ACCOUNT = AccountId("111122223333")
END = ClusterTime(1_797_739_200 * SECOND)
KEY = DigestKey(SimEntropy("any").new_private_key(SPEC))


def made(*, previous: DigestRecord | None = None) -> Digest:
    record = DigestRecord("trails", "kms/", ClusterTime(END - 3600 * SECOND), END, LogIndex(9))
    file = AuditFileRecord("trails", "kms/AWSLogs/a.json.gz", b"h" * 32, ClusterTime(0), END, END)
    return make_digest("us-east-1", ACCOUNT, record, [file, file], previous=previous, key=KEY)


def test_digest_is_the_same_in_every_release() -> None:
    """Another leader may go on with a digest that an older release has begun. So these bytes never change."""
    digest = made()
    assert digest.name == (
        "AWSLogs/111122223333/CloudTrail-Digest/us-east-1/2026/12/20/"
        "111122223333_CloudTrail-Digest_us-east-1_keycluster_us-east-1_20261220T040000Z.json.gz"
    )
    assert gzip.decompress(digest.content).decode() == EXPECTED


def test_digest_follows_on_the_one_before() -> None:
    """It refers to the previous digest by name, hash and signature."""
    before = DigestRecord("older", "", ClusterTime(0), ClusterTime(END - SECOND), LogIndex(1), b"p" * 32, b"\x0f")
    members: dict[str, Any] = json.loads(gzip.decompress(made(previous=before).content))
    assert members["previousDigestS3Bucket"] == "older"
    assert members["previousDigestS3Object"].endswith("_20261220T035959Z.json.gz")
    assert (members["previousDigestHashValue"], members["previousDigestSignature"]) == ("70" * 32, "0f")


@given(st.binary(min_size=1, max_size=100) | st.sampled_from([b"x" * 65_535, b"x" * 65_536, b"x" * 200_000]))
def test_packed_without_compression_everybody_can_unpack_it(content: bytes) -> None:
    """The blocks of a gzip member have 65,535 bytes at most."""
    assert gzip.decompress(pack_stored(content)) == content


def test_key_is_not_shown(capsys: pytest.CaptureFixture[str]) -> None:
    """Its repr shows the fingerprint instead."""
    print(KEY)
    assert capsys.readouterr().out == f"DigestKey({KEY.fingerprint})\n"


EXPECTED = (
    '{"awsAccountId":"111122223333","digestStartTime":"2026-12-20T03:00:00Z","digestEndTime":"2026-12-20T'
    '04:00:00Z","digestS3Bucket":"trails","digestS3Object":"kms/AWSLogs/111122223333/CloudTrail-Digest/us'
    "-east-1/2026/12/20/111122223333_CloudTrail-Digest_us-east-1_keycluster_us-east-1_20261220T040000Z.js"
    'on.gz","digestPublicKeyFingerprint":"043e3da125b8971f91910211cff1cfa156f3d5b313ae76cc619ba5bf2820d51'
    '4","digestSignatureAlgorithm":"SHA256withRSA","newestEventTime":"2026-12-20T04:00:00Z","oldestEventT'
    'ime":"1970-01-01T00:00:00Z","previousDigestS3Bucket":null,"previousDigestS3Object":null,"previousDig'
    'estHashValue":null,"previousDigestHashAlgorithm":null,"previousDigestSignature":null,"logFiles":[{"s'
    '3Bucket":"trails","s3Object":"kms/AWSLogs/a.json.gz","hashValue":"6868686868686868686868686868686868'
    '686868686868686868686868686868","hashAlgorithm":"SHA-256","newestEventTime":"2026-12-20T04:00:00Z","'
    'oldestEventTime":"1970-01-01T00:00:00Z"}]}'
)
"""Any change to these bytes must depend on the region's version."""
