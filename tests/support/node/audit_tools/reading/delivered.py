"""Records as nodes keep them, and a reporter that remembers what it heard."""

from datetime import UTC, datetime
from typing import Any

from keycluster.cluster.types import SECOND
from keycluster.node.audit.record import AuditRecord, RequestOrigin
from keycluster.node.audit_tools.reading.files import TrailFile

ACCOUNT, OTHER = "111122223333", "444455556666"
ACCESS_KEY = "AKIAIOSFODNN7EXAMPLE"


def arn(key_id: str, account: str = ACCOUNT) -> str:
    return f"arn:aws:kms:us-east-1:{account}:key/{key_id}"


def moment(time: str) -> datetime:
    """As in 2026-12-20T04:00, in UTC."""
    return datetime.fromisoformat(time).replace(tzinfo=UTC)


def record(number: int, time: str, operation: str = "Decrypt", **others: Any) -> AuditRecord:
    """One that the account's root made. `time`: as `moment` takes it."""
    facts = {
        "account": ACCOUNT,
        "request_id": "",
        "access_key_id": ACCESS_KEY,
        "origin": RequestOrigin("192.0.2.1"),
        **others,
    }
    return AuditRecord(number=number, time=int(moment(time).timestamp()) * SECOND, operation=operation, **facts)


class Heard:
    """A reporter."""

    def __init__(self) -> None:
        self.read: list[str] = []
        self.unreadable: dict[str, str] = {}

    def reads(self, file: TrailFile) -> None:
        self.read.append(file.name)

    def cannot_read(self, file: TrailFile, why: str) -> None:
        self.unreadable[file.name] = why
