"""Fills a MinIO bucket with years of the reference company's trail (docs/reference/performance.md).

A *slot* is five minutes, for which each of three nodes delivers one log file. Only chosen slots have real records,
packed by the node's code. The summaries of all other slots and days are copies of real ones, shifted in time. Their log
files are *placeholders*, which can be listed but not decompressed, so a reader that needs one fails the measurement.
"""

import os
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import accumulate, batched, product
from pathlib import Path
from random import Random
from uuid import UUID

import msgspec
from msgspec.structs import replace

from keycluster.cluster.schema.region.clock import precise_time
from keycluster.cluster.types import SECOND
from keycluster.node.kms.audit.cloudtrail import OPERATORS, REPLICATED
from keycluster.node.kms.audit.frames import encode_frame
from keycluster.node.kms.audit.key_inventory import KEYS_PER_PART
from keycluster.node.kms.audit.packing import PackRequest, pack
from keycluster.node.kms.audit.record import (
    INVENTORY,
    VERSION,
    AuditRecord,
    EarlierCaller,
    RecordedCaller,
    RequestOrigin,
    RoleSession,
)
from keycluster.node.kms.audit.summaries import layout
from keycluster.node.kms.audit.summaries.builder import DAY_S, DaySummaryBuilder
from keycluster.node.kms.audit.summaries.content import (
    CoveredFile,
    Section,
    checksum,
    compressed_line,
    decode_summary,
    encode_summary,
)
from keycluster.trail.reading.summaries import Summary
from keycluster.trail.summarising import APART_BYTES

ACCOUNT, REGION, BUCKET = "123456789012", "on-prem-1", "trail"
KEYS, ROLES, NODES = 10_000, 200, 3
SLOT_S, CALLS_A_FILE, CALLS_A_SESSION = 300, 20_000, 200
RECORDS_A_FILE = CALLS_A_FILE + 3 * CALLS_A_FILE // CALLS_A_SESSION
"""The start of a session takes three records."""
SLOTS_A_DAY = DAY_S // SLOT_S
ALIAS, ALIASED_RANK = "alias/orders", 100
IDLE_CALLS = 20
ISSUER = "https://kubernetes.example.test"


def arn(key_id: str) -> str:
    return f"arn:aws:kms:{REGION}:{ACCOUNT}:key/{key_id}"


class Records:
    """Generates the company's records. The use of keys follows Zipf's law. Each key has a writer and a reader role."""

    def __init__(self, aliased_key: str) -> None:
        self._random = Random(0)
        self.idle_key, *self.keys = (str(UUID(bytes=self._random.randbytes(16), version=4)) for _ in range(KEYS))
        self.keys[ALIASED_RANK] = aliased_key
        self._weights = list(accumulate(1 / rank for rank in range(1, KEYS)))
        self._materials = [self._random.randbytes(32).hex() for _ in self.keys]

    def _record(self, second: float, operation: str, **fields) -> AuditRecord:
        fields = {"request_id": "", "access_key_id": "", "origin": RequestOrigin(), "version": VERSION} | fields
        return AuditRecord(ACCOUNT, 0, int(second * SECOND), operation, **fields)

    def _write(self, second: float, operation: str, **fields) -> AuditRecord:
        request_id, event = self._random.randbytes(16).hex(), self._random.randbytes(16)
        return self._record(second, operation, request_id=request_id, event=event, is_applied=True, **fields)

    def _session(self, role: int, second: int) -> dict:
        origin = EarlierCaller(ACCOUNT, "WebIdentityUser", f"system:serviceaccount:team{role}:api", ISSUER)
        session = RoleSession(f"arn:aws:iam::{ACCOUNT}:role/app{role}", second * SECOND, ISSUER, (origin,))
        principal = f"arn:aws:sts::{ACCOUNT}:assumed-role/app{role}/pod-{self._random.randbytes(4).hex()}"
        return {
            "access_key_id": f"ASIA{self._random.getrandbits(64):016X}",
            "origin": RequestOrigin(f"10.0.{role}.{second % 251}", "", "TLSv1.3", "TLS_AES_256_GCM_SHA384"),
            "caller": RecordedCaller(principal, f"AROA{role:017}", session),
        }

    def _start(self, session: dict, second: float) -> Iterator[AuditRecord]:
        caller = session["caller"]
        role, name = caller.session.role, caller.principal.rpartition("/")[2]
        shown = {
            "Credentials": {"AccessKeyId": session["access_key_id"], "Expiration": second + 3_600},
            "AssumedRoleUser": {"AssumedRoleId": f"{caller.identity}:{name}", "Arn": caller.principal},
        }
        yield self._write(second, "sts:AssumeRole", parameters=(role, name, 3_600), resource=role, shown=shown)
        yield from (self._record(second, operation, **session) for operation in ("LogIn", "ListNodes"))

    def of_file(self, slot: int, *, uses_idle_key: bool) -> Iterator[AuditRecord]:
        random, sessions = self._random, [self._session(role, slot * SLOT_S) for role in range(ROLES)]
        for number, rank in enumerate(random.choices(range(KEYS - 1), cum_weights=self._weights, k=CALLS_A_FILE)):
            second = (slot + number / CALLS_A_FILE) * SLOT_S
            if number % CALLS_A_SESSION == 0:
                role = random.randrange(ROLES)
                sessions[role] = self._session(role, int(second))
                yield from self._start(sessions[role], second)
            key = self.idle_key if uses_idle_key and number < IDLE_CALLS else self.keys[rank]
            context, is_write = {"row": random.randbytes(8).hex()}, number % 2 == 0
            yield self._record(
                second,
                "GenerateDataKey" if is_write else "Decrypt",
                parameters=(key, "AES_256", None, context) if is_write else (None, None, context),
                resource=arn(key),
                material=self._materials[rank],
                **sessions[(rank + is_write) % ROLES],
            )

    def of_each_key(self, arns: Iterable[str], second: int, *, roles=ROLES, owner="") -> Iterator[AuditRecord]:
        """Yields a write and a read with each key or, with `owner`, their copies for that account."""
        sessions = [self._session(role, second) for role in range(roles)]
        for rank, key in enumerate(arns):
            for is_write in (True, False):
                record = self._record(
                    second,
                    "GenerateDataKey" if is_write else "Decrypt",
                    parameters=(key, "AES_256", None, None) if is_write else (None, None, None),
                    resource=key,
                    **sessions[(rank + is_write) % roles],
                )
                yield replace(record, account=owner, access_key_id="", shared_by=ACCOUNT) if owner else record

    def of_midnight(self, day: int) -> Iterator[AuditRecord]:
        """Yields the day's inventory, and a change of another alias."""
        yield from self.inventory(ACCOUNT, (self.idle_key, *self.keys), day)
        yield self.alias_change(day * DAY_S + 1, f"alias/other-{day}", self._random.choice(self.keys))

    def inventory(self, account: str, all_keys: Iterable[str], day: int) -> Iterator[AuditRecord]:
        second, parts = day * DAY_S + 1, list(batched(all_keys, KEYS_PER_PART))
        for part, keys in enumerate(parts, 1):
            listed = [{"keyId": key, "created": 10**9, "rotated": [], "pendingDeletion": False} for key in keys]
            details = {"takenAt": precise_time(second * SECOND), "part": part, "keys": listed}
            details |= {"parts": part} if part == len(parts) else {}
            shown = {"eventSource": OPERATORS, "readOnly": True, "serviceEventDetails": details}
            record = self._record(second, INVENTORY, shown={REPLICATED: shown}, is_applied=True, is_region=True)
            yield replace(record, account=account)

    def alias_change(self, second: int, alias: str, key: str) -> AuditRecord:
        return self._write(second, "CreateAlias", parameters=(alias, key), resource=arn(key))


def _folder(day: int) -> str:
    return time.strftime(f"AWSLogs/{ACCOUNT}/CloudTrail/{REGION}/%Y/%m/%d/", time.gmtime(day * DAY_S))


def _shifted(summary: Summary, seconds: int, *, calls: int = 1, files: int = 1) -> Summary:
    """Returns a copy for another time, with `calls` times the calls in `files` times the files."""

    def moved(file: CoveredFile, copy: int) -> CoveredFile:
        minute, mark = time.strftime("%Y%m%dT%H%MZ", time.gmtime(file.newest + seconds)), file.name.split("_")[-1]
        name = f"{ACCOUNT}_CloudTrail_{REGION}_{minute}_{copy}{mark[1:]}"
        return CoveredFile(name, file.oldest + seconds, file.newest + seconds)

    old, names = summary.header, {file.name: moved(file, 0).name for file in summary.header.files}
    offset = seconds // SLOT_S * RECORDS_A_FILE
    header = replace(
        old,
        files=[moved(file, copy) for file in old.files for copy in range(files)],
        chains=[replace(one, first=one.first + offset, last=one.last + offset) for one in old.chains],
        read_times=tuple(second + seconds for second in old.read_times),
    )
    reads = replace(
        summary.reads,
        places=[(incarnation, names[name]) for incarnation, name in summary.reads.places],
        calls=[count * calls for count in summary.reads.calls],
        first=[second + seconds for second in summary.reads.first],
        last=[second + seconds for second in summary.reads.last],
        number=[number + offset for number in summary.reads.number],
    )
    minutes = [(kind, {at + seconds: count * calls for at, count in of.items()}) for kind, of in summary.minutes]
    return Summary(None, _folder(header.read_times[0] // DAY_S), header, reads, minutes, summary.kept)


def _sections(summary: Summary) -> dict[Section, bytes]:
    counted = {Section.READS: summary.reads, Section.MINUTES: summary.minutes}
    return {name: compressed_line(msgspec.json.encode(value)) for name, value in counted.items()} | summary.kept


class CompanyTrail:
    def __init__(self, minio, directory: Path, records: Records) -> None:
        """`directory` is the bucket's in MinIO's data directory."""
        self._s3, self._directory, self._records = minio.s3, directory, records
        self._real: dict[tuple[int, int], bytes] = {}
        """The file summaries of real records, by slot and node."""
        self._midnights: dict[int, Summary] = {}
        self._large_sections: dict[str, str] = {}
        """The first object with each checksum."""
        self.real_calls = self.log_bytes = self.summary_bytes = 0

    def _put(self, name: str, content: bytes) -> None:
        self._s3.put_object(Bucket=BUCKET, Key=name, Body=content)

    def _link(self, original: str, names: list[str]) -> None:
        """Copies an object by hard links in MinIO's directory. A million uploads would take an hour."""
        source = self._directory / original
        parts = [str(path.relative_to(source)) for path in source.rglob("*") if path.is_file()]
        for path, part in ((f"{self._directory}/{name}/{part}", part) for name in names for part in parts):
            os.makedirs(os.path.dirname(path), exist_ok=True)
            with suppress(FileExistsError):
                os.link(source / part, path)

    def _add_placeholders(self, names: list[str]) -> None:
        self._put(names[0], b"not gzip")
        self._link(names[0], names[1:])

    def _deliver(self, records: Iterable[AuditRecord], node: int, segment: int) -> tuple[int, bytes]:
        """Returns the log file's size, and its summary."""
        numbered = [replace(one, number=number) for number, one in enumerate(records, segment * RECORDS_A_FILE)]
        content = encode_frame(list(map(msgspec.msgpack.encode, numbered)))
        packed = pack(PackRequest(REGION, f"old{node}", f"{node:016x}", segment, content, {}))
        assert not packed.minimal_records
        log_file, summary = packed.files
        for file in packed.files:
            self._put(file.name, file.content)
        return len(log_file.content), summary.content

    def add_real_slot(self, slot: int, *, uses_idle_key: bool = False) -> None:
        for node in range(NODES):
            size, summary = self._deliver(self._records.of_file(slot, uses_idle_key=uses_idle_key), node, slot)
            self._real[slot, node] = summary
            self.real_calls += CALLS_A_FILE
            self.log_bytes += size
            self.summary_bytes += len(summary)

    def add_midnight(self, day: int, *more: AuditRecord) -> None:
        _, summary = self._deliver([*self._records.of_midnight(day), *more], NODES, day)
        self._midnights[day] = Summary.of(None, _folder(day), *decode_summary(summary))

    def fill_day(self, day: int, models: Sequence[int], *, until_slot: int) -> Summary:
        """Gives each slot without real records the file summaries of a slot of `models`. Returns the day's merge."""
        merged, placeholders = DaySummaryBuilder(), []
        for slot, node in product(range(day * SLOTS_A_DAY, min(until_slot, (day + 1) * SLOTS_A_DAY)), range(NODES)):
            model = slot if (slot, node) in self._real else models[slot % len(models)]
            summary = Summary.of(None, _folder(day), *decode_summary(self._real[model, node]))
            if model != slot:
                summary = _shifted(summary, (slot - model) * SLOT_S)
                self._put(layout.file_summary_name(*summary.names), encode_summary(summary.header, _sections(summary)))
                placeholders += summary.names
            merged.add(summary.header, summary.reads, summary.minutes, summary.kept)
        if placeholders:
            self._add_placeholders(placeholders)
        return Summary.of(None, _folder(day), *merged.finish())

    def copy_day(self, day: int, model: Summary, **factors: int) -> None:
        summary = _shifted(model, (day - model.header.read_times[0] // DAY_S) * DAY_S, **factors)
        self._add_placeholders(summary.names)
        self.store_day_summary(day, summary)

    def store_day_summary(self, day: int, of_slots: Summary) -> int:
        """Replaces any that covers the same files. Returns its size."""
        midnight, old = self._midnights[day], of_slots.header
        header = replace(old, files=midnight.header.files + old.files, chains=midnight.header.chains + old.chains)
        sections = _sections(of_slots) | midnight.kept
        name = f"{layout.day_summary_prefix(midnight.names + of_slots.names)}0{layout.SUFFIX}"
        for section, content in sections.items():
            if len(content) >= APART_BYTES:
                digest = checksum(content)
                apart = layout.section_name(name, section, digest)
                if (original := self._large_sections.setdefault(digest, apart)) == apart:
                    self._put(apart, content)
                else:
                    self._link(original, [apart])
        self._put(name, encode_summary(header, sections, apart_from=APART_BYTES))
        return sum(map(len, sections.values()))
