"""The grant commands (`grants.py`), with tags from 140 on. Their fields are named after those of the requests."""

from typing import Any, ClassVar

from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.grants import SINCE

Pairs = tuple[tuple[str, str], ...]


class CreateGrant(Body, frozen=True, tag=140):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True

    key: str
    grantee_principal: str | None
    retiring_principal: str | None
    operations: tuple[str, ...]
    encryption_context_subset: Pairs | None  # The pairs of both constraints are sorted.
    encryption_context_equals: Pairs | None
    source_arn: str | None
    name: str | None
    grantee_service_principal: str | None
    retiring_service_principal: str | None
    drawn: bytes  # 32 random bytes: the id of an unnamed grant. The grant token includes some of them.
    dry_run: bool = False

    @property
    def constraints(self) -> dict[str, Any] | None:
        """The constraints in the request's format, for the audit record."""
        members = {
            "EncryptionContextSubset": _mapping(self.encryption_context_subset),
            "EncryptionContextEquals": _mapping(self.encryption_context_equals),
            "SourceArn": self.source_arn,
        }
        return {name: value for name, value in members.items() if value is not None} or None


def _mapping(pairs: Pairs | None) -> dict[str, str] | None:
    return None if pairs is None else dict(pairs)


class RetireGrant(Body, frozen=True, tag=141):
    since: ClassVar[int] = SINCE

    key: str  # The key's ARN.
    grant_id: str
    dry_run: bool = False


class RevokeGrant(Body, frozen=True, tag=142):
    since: ClassVar[int] = SINCE

    key: str
    grant_id: str
    dry_run: bool = False
