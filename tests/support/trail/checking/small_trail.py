"""A small audit trail in a directory, written by the product's own code, and helpers that tamper with it.

It covers three hours of one account. Each hour has two files of two records each, and one digest. After the last digest
comes a file that no digest lists yet.
"""

import gzip
import json
from collections import Counter
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from typing import Any

import msgspec

from keycluster.cluster.schema.audit.digests import (
    AnnouncedFile,
    AnnounceFiles,
    DigestRecord,
    load_audit_chain,
    load_digest_key,
)
from keycluster.cluster.types import SECOND, AccountId, ClusterTime
from keycluster.node.common.object_stores.directory_store import DirectoryStore, metadata_path
from keycluster.node.common.system.environment import RealDisk
from keycluster.node.kms.audit.digests.content import digest_name, pack_stored, string_to_sign
from keycluster.node.kms.audit.digests.signing_key import DigestKey, open_digest_key, to_pem
from keycluster.node.kms.audit.frames import encode_frame
from keycluster.node.kms.audit.packing import ChainHead, PackRequest, pack
from keycluster.node.kms.audit.record import AuditRecord, RequestOrigin
from keycluster.trail.checking.head import NotedDigest, TrailHead
from tests.support.context_on_memory import ACCOUNT, REGION
from tests.support.node.kms.audit.digests.signed_region import HOUR_S, SignedRegion

HOURS = 3
Members = dict[str, Any]


class SmallTrail:
    """A trail, together with the region that wrote it and can extend it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.region = SignedRegion()
        self._segment = 0
        self._numbers = Counter[str]()
        self._heads: dict[str, dict[str, ChainHead]] = {}

    async def make(self) -> None:
        for _ in range(HOURS):
            self.deliver(2)
            self.deliver(2)
            await self.sign()
        self.deliver(1)

    def deliver(self, count: int, *, age_s: int = 0, node: str = "n1", announce: bool = True) -> str:
        """Delivers a file with `count` records of events that are `age_s` old, and by default announces it."""
        time, self._segment = ClusterTime(self.region.machine.time - age_s * SECOND), self._segment + 1
        records = [msgspec.msgpack.encode(self._record(time, node)) for _ in range(count)]
        heads = self._heads.get(node, {})
        packed = pack(PackRequest(REGION, node, f"life of {node}", self._segment, encode_frame(records), heads))
        self._heads[node] = packed.heads
        (file,) = packed.log_files
        path = self.folder / file.name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(file.content)
        if announce:
            announced = AnnouncedFile(ACCOUNT, "keycluster", file.name, bytes.fromhex(file.sha256), time, time)
            self.region.machine.ok(AnnounceFiles((announced,)), caller=self.region.machine.region_speaks)
        self.region.machine.pass_time(60)
        return file.name

    def _record(self, time: ClusterTime, node: str) -> AuditRecord:
        self._numbers[node] += 1
        return AuditRecord(ACCOUNT, self._numbers[node], time, "Encrypt", "", "AKIA", RequestOrigin("192.0.2.1"))

    async def sign(self) -> None:
        self.region.machine.pass_time(HOUR_S)
        await self.region.maker(DirectoryStore(self.folder, RealDisk())).look()

    @property
    def key(self) -> DigestKey:
        record = load_digest_key(self.region.machine.state)
        assert record is not None
        return open_digest_key(self.region.keyring, record)

    def head(self) -> TrailHead:
        """Returns the head that `keycluster audit head` would print."""
        newest = load_audit_chain(self.region.machine.state, ACCOUNT).newest
        assert newest is not None
        return TrailHead(REGION, to_pem(self.key.public_key).decode(), (_noted(newest),))


def _noted(digest: DigestRecord) -> NotedDigest:
    name = digest_name(REGION, AccountId(ACCOUNT), digest)
    return NotedDigest(ACCOUNT, name, str(digest.end // SECOND), digest.sha256.hex(), digest.signature.hex())


def late_from(node: str) -> str:
    """Returns the finding about an overdue file that may be late."""
    cause = f"somebody added it, or it is late from {node} because of an outage. Verify again an hour after {node}"
    return f"isn't listed in any digest: {cause} has delivered its records"


def logs(folder: Path) -> list[Path]:
    """Returns the log files, sorted by their records' sequence numbers."""
    return sorted(
        folder.glob("AWSLogs/*/CloudTrail/**/*.json.gz"),
        key=lambda path: records_in(path)[0]["additionalEventData"]["keycluster"]["number"],
    )


def digests(folder: Path) -> list[Path]:
    """Returns the digest files, oldest first."""
    return sorted(folder.glob("AWSLogs/*/CloudTrail-Digest/**/*.json.gz"))


def records_in(path: Path) -> list[Members]:
    found: list[Members] = json.loads(gzip.decompress(path.read_bytes()))["Records"]
    return found


def write_records(path: Path, records: list[Members]) -> str:
    """Replaces a file's records. Returns the file's new hash."""
    content = json.dumps({"Records": records}, sort_keys=True, separators=(",", ":")).encode()
    path.write_bytes(gzip.compress(content))
    return sha256(content).hexdigest()


def sign_anew(path: Path, key: DigestKey, change: Callable[[Members], object]) -> tuple[str, str]:
    """Changes a digest, and signs it with `key`. Returns its new hash and signature."""
    members = json.loads(gzip.decompress(path.read_bytes()))
    members["digestPublicKeyFingerprint"] = key.fingerprint
    change(members)
    content = json.dumps(members).encode()
    place = f"{members['digestS3Bucket']}/{members['digestS3Object']}"
    signed = string_to_sign(members["digestEndTime"], place, content, members["previousDigestSignature"])
    signature = key.sign(signed).hex()
    path.write_bytes(pack_stored(content))
    metadata_path(path).write_text(json.dumps({"signature": signature, "signature-algorithm": "SHA256withRSA"}))
    return sha256(content).hexdigest(), signature


def sign_all_anew(folder: Path, key: DigestKey, change: Callable[[Members], object]) -> None:
    """Changes all digests and signs a new chain, as an attacker with root on a node could."""
    before: tuple[str, str] | None = None
    for path in digests(folder):

        def follow(members: Members, before: tuple[str, str] | None = before) -> None:
            change(members)
            if before is not None:
                members["previousDigestHashValue"], members["previousDigestSignature"] = before

        before = sign_anew(path, key, follow)
