"""Builds digests in CloudTrail's format: signed lists of an account's trail files and their hashes.

`aws cloudtrail validate-logs` can read them. Each digest includes the hash and signature of the previous one, so a
reader who has the newest can detect that any other was modified or removed.

A digest is a deterministic function of the region's state. Every leader must produce the same bytes, even during an
upgrade, so a format change needs a new region version, like a change to `apply`.
"""

import struct
import time
import zlib
from collections.abc import Iterable
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Final

import msgspec

from keycluster.cluster.schema.audit.digests import AuditFileRecord, DigestRecord
from keycluster.cluster.types import SECOND, AccountId
from keycluster.node.kms.audit.digests.signing_key import DigestKey

TRAIL: Final = "keycluster"
"""The trail's name, used in digest file names and in the trail's ARN."""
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
    """The location of a trail. All object names in the bucket begin with `prefix`, which is empty or ends in `/`."""

    bucket: str
    prefix: str = ""


FOLDERS: Final = TrailPlace("keycluster")
"""A placeholder bucket name for trails stored in directories. CloudTrail's digest format requires one."""


@dataclass(frozen=True, slots=True)
class Digest:
    """A digest, ready to be stored."""

    name: str
    """The object's name in the store, without the bucket's prefix."""
    content: bytes
    sha256: bytes
    """Hash of the content before it was gzipped."""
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
    """Builds and signs a digest file that lists `files`. `digest` is its entry in the region's state."""
    content = msgspec.json.encode(_members(region, account, digest, files, previous=previous, key=key))
    name, end = digest_name(region, account, digest), iso_time(digest.end)
    before = None if previous is None else previous.signature.hex()
    signed = string_to_sign(end, f"{digest.bucket}/{digest.prefix}{name}", content, before)
    return Digest(name, pack_stored(content), sha256(content).digest(), key.sign(signed))


def digest_name(region: str, account: AccountId, digest: DigestRecord) -> str:
    """Returns the digest's object name, without the bucket's prefix."""
    moment = time.gmtime(digest.end // SECOND)
    day, second = time.strftime("%Y/%m/%d", moment), time.strftime("%Y%m%dT%H%M%SZ", moment)
    name = f"{account}_CloudTrail-Digest_{region}_{TRAIL}_{region}_{second}.json.gz"
    return f"AWSLogs/{account}/CloudTrail-Digest/{region}/{day}/{name}"


def string_to_sign(end: str, place: str, content: bytes, previous_signature: str | None) -> bytes:
    """Returns CloudTrail's string to sign. `place` is bucket/name, and `content` is the digest before gzip."""
    return f"{end}\n{place}\n{sha256(content).hexdigest()}\n{previous_signature or 'null'}".encode()


def iso_time(cluster_time: int) -> str:
    return time.strftime(TIME_FORMAT, time.gmtime(cluster_time // SECOND))


def pack_stored(content: bytes) -> bytes:
    """Wraps the content as one uncompressed gzip member (RFC 1952), because zlib's output varies between versions."""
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
    """Returns the digest's JSON fields. A file that was announced twice is listed once."""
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
