"""Sample audit records in the nodes' format, and a reporter that records its calls."""

from datetime import UTC, datetime
from typing import Any

from keycluster.cluster.types import SECOND
from keycluster.node.kms.audit.record import AuditRecord, RequestOrigin
from keycluster.trail.reading.files import TrailFile

ACCOUNT, OTHER = "111122223333", "444455556666"
ACCESS_KEY = "AKIAIOSFODNN7EXAMPLE"


def arn(key_id: str, account: str = ACCOUNT) -> str:
    return f"arn:aws:kms:us-east-1:{account}:key/{key_id}"


def moment(time: str) -> datetime:
    """Parses a UTC time such as 2026-12-20T04:00."""
    return datetime.fromisoformat(time).replace(tzinfo=UTC)


def record(number: int, time: str, operation: str = "Decrypt", **others: Any) -> AuditRecord:
    """Returns a record of a call by the account's root. `time` has the format of `moment`."""
    facts = {
        "account": ACCOUNT,
        "request_id": "",
        "access_key_id": ACCESS_KEY,
        "origin": RequestOrigin("192.0.2.1"),
        **others,
    }
    return AuditRecord(number=number, time=int(moment(time).timestamp()) * SECOND, operation=operation, **facts)


class Heard:
    """A reporter that records its calls."""

    def __init__(self) -> None:
        self.read: list[str] = []
        self.unreadable: dict[str, str] = {}

    def reads(self, file: TrailFile) -> None:
        self.read.append(file.name)

    def cannot_read(self, file: TrailFile, why: str) -> None:
        self.unreadable[file.name] = why
