"""The cached form of an access key, with its unsealed secret, for authenticating requests."""

from dataclasses import dataclass
from typing import override

from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord
from keycluster.cluster.schema.iam.sessions import source_row, sources_of
from keycluster.node.kms.upkeep.identity.session_token import is_temporary, session_token


@dataclass(frozen=True, slots=True)
class Credential:
    """An access key with its secret.

    `NodeContext.credential` returns the same object as long as the row is unchanged. Values derived from the secret may
    be cached with the credential, and are obsolete once a different object is returned.
    """

    record: AccessKeyRecord
    secret: bytes

    @property
    def operator(self) -> str:
        """The access key's id if it belongs to an operator, else empty. Operators may use reserved capacity beyond the
        quotas."""
        return self.record.access_key_id if self.record.has_reserve else ""

    @property
    def sources(self) -> tuple[bytes, ...]:
        """The hashed ids of the users, roles, access keys and token issuers whose deletion or revocation invalidates
        this access key."""
        return tuple(map(source_row, sources_of(self.record)))

    @property
    def session_token(self) -> str:
        """The session token that requests to the AWS API must include. Empty for a long-term access key."""
        return session_token(self.secret) if is_temporary(self.record.access_key_id) else ""

    def caller(self, source: str, *, secure: bool = False) -> Caller:
        """Returns the caller's identity, for commands and audit records.

        `source` is the request's source address, and `secure` is true if it arrived over TLS.
        """
        record = self.record
        return Caller(
            account=record.account,
            principal=record.principal,
            access_key_id=record.access_key_id,
            credential_version=record.version,
            source=source,
            identity=record.identity,
            secure=secure,
            scope=record.scope,
        )

    @override
    def __repr__(self) -> str:
        return f"Credential({self.record.access_key_id})"
