"""Digests as CloudTrail writes them: what files an account's trail has, with their hashes, signed.

`aws cloudtrail validate-logs` reads them. Each digest has the hash and the signature of the one before, so a reader who
has the newest one sees whether any other was changed or removed.

All that is made here follows from rows of the region's state. Whoever leads has to make the same bytes, also during an
upgrade. So a change of these bytes waits for a new version of the region, like one of `apply`.
"""

import struct
import time
import zlib
from collections.abc import Iterable
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Final

import msgspec

from keycluster.cluster.schema.records import AuditFileRecord, DigestRecord
from keycluster.cluster.types import SECOND, AccountId
from keycluster.node.audit.digests.signing_key import DigestKey

TRAIL: Final = "keycluster"
"""The trail's name, in digests' names and in its ARN."""
SIGNATURE_ALGORITHM: Final = "SHA256withRSA"
HASH_ALGORITHM: Final = "SHA-256"
SIGNATURE_MEMBER: Final = "signature"
ALGORITHM_MEMBER: Final = "signature-algorithm"
TIME_FORMAT: Final = "%Y-%m-%dT%H:%M:%SZ"

GAP: Final = "AuditTrailGap"
FORK: Final = "AuditTrailFork"
"""Event names of the records that describe the trail itself."""

_GZIP_HEAD: Final = b"\x1f\x8b\x08" + bytes(6) + b"\xff"
_BLOCK_BYTES_MAX: Final = 0xFFFF


@dataclass(frozen=True, slots=True)
class TrailPlace:
    """Where the trail is. In a bucket, all names begin with `prefix`, which ends with `/` or is empty."""

    bucket: str
    prefix: str = ""


FOLDERS: Final = TrailPlace("keycluster")
"""A trail in folders has a bucket only by name, because CloudTrail's digests want one."""


@dataclass(frozen=True, slots=True)
class Digest:
    """A digest, ready to be stored."""

    name: str
    """In the store, without the bucket's prefix."""
    content: bytes
    sha256: bytes
    """Of the content before it was packed."""
    signature: bytes

    @property
    def metadata(self) -> dict[str, str]:
        return signature_metadata(self.signature)


def signature_metadata(signature: bytes) -> dict[str, str]:
    return {SIGNATURE_MEMBER: signature.hex(), ALGORITHM_MEMBER: SIGNATURE_ALGORITHM}


def make_digest(
    region: str,
    account: AccountId,
    digest: DigestRecord,
    files: Iterable[AuditFileRecord],
    *,
    previous: DigestRecord | None,
    key: DigestKey,
) -> Digest:
    """Makes the digest that `digest` fixes."""
    content = msgspec.json.encode(_members(region, account, digest, files, previous=previous, key=key))
    name, end = digest_name(region, account, digest), iso_time(digest.end)
    before = None if previous is None else previous.signature.hex()
    signed = string_to_sign(end, f"{digest.bucket}/{digest.prefix}{name}", content, before)
    return Digest(name, pack_stored(content), sha256(content).digest(), key.sign(signed))


def digest_name(region: str, account: AccountId, digest: DigestRecord) -> str:
    """The digest's name without the bucket's prefix."""
    moment = time.gmtime(digest.end // SECOND)
    day, second = time.strftime("%Y/%m/%d", moment), time.strftime("%Y%m%dT%H%M%SZ", moment)
    name = f"{account}_CloudTrail-Digest_{region}_{TRAIL}_{region}_{second}.json.gz"
    return f"AWSLogs/{account}/CloudTrail-Digest/{region}/{day}/{name}"


def string_to_sign(end: str, place: str, content: bytes, previous_signature: str | None) -> bytes:
    """What CloudTrail signs of a digest. `place` is bucket and name, `content` the digest before it was packed."""
    return f"{end}\n{place}\n{sha256(content).hexdigest()}\n{previous_signature or 'null'}".encode()


def iso_time(cluster_time: int) -> str:
    return time.strftime(TIME_FORMAT, time.gmtime(cluster_time // SECOND))


def pack_stored(content: bytes) -> bytes:
    """One gzip member (RFC 1952) without compression. What zlib makes of a content differs between its versions."""
    blocks = []
    for begin in range(0, len(content), _BLOCK_BYTES_MAX):
        block = content[begin : begin + _BLOCK_BYTES_MAX]
        is_last = begin + _BLOCK_BYTES_MAX >= len(content)
        blocks += [struct.pack("<BHH", is_last, len(block), len(block) ^ 0xFFFF), block]
    return b"".join((_GZIP_HEAD, *blocks, struct.pack("<II", zlib.crc32(content), len(content) & 0xFFFFFFFF)))


def _members(
    region: str,
    account: AccountId,
    digest: DigestRecord,
    files: Iterable[AuditFileRecord],
    *,
    previous: DigestRecord | None,
    key: DigestKey,
) -> dict[str, Any]:
    """A file that was announced twice is named once."""
    named = {(file.bucket, file.name): file for file in files}.values()
    members: dict[str, Any] = {
        "awsAccountId": account,
        "digestStartTime": iso_time(digest.start),
        "digestEndTime": iso_time(digest.end),
        "digestS3Bucket": digest.bucket,
        "digestS3Object": digest.prefix + digest_name(region, account, digest),
        "digestPublicKeyFingerprint": key.fingerprint,
        "digestSignatureAlgorithm": SIGNATURE_ALGORITHM,
        "newestEventTime": iso_time(max(file.newest for file in named)),
        "oldestEventTime": iso_time(min(file.oldest for file in named)),
        "previousDigestS3Bucket": None,
        "previousDigestS3Object": None,
        "previousDigestHashValue": None,
        "previousDigestHashAlgorithm": None,
        "previousDigestSignature": None,
        "logFiles": [
            {
                "s3Bucket": file.bucket,
                "s3Object": file.name,
                "hashValue": file.sha256.hex(),
                "hashAlgorithm": HASH_ALGORITHM,
                "newestEventTime": iso_time(file.newest),
                "oldestEventTime": iso_time(file.oldest),
            }
            for file in named
        ],
    }
    if previous is not None:
        members |= {
            "previousDigestS3Bucket": previous.bucket,
            "previousDigestS3Object": previous.prefix + digest_name(region, account, previous),
            "previousDigestHashValue": previous.sha256.hex(),
            "previousDigestHashAlgorithm": HASH_ALGORITHM,
            "previousDigestSignature": previous.signature.hex(),
        }
    return members
