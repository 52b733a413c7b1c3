"""The row of an access key, whether it belongs to a root, an operator, a user or a session."""

from typing import Annotated, override

from keycluster.cluster.schema.command_parts import Part
from keycluster.cluster.schema.operation import DAILY_SCOPES
from keycluster.cluster.schema.records import Record, StateReader, Table, load
from keycluster.cluster.types import AccountId, ClusterTime, LogIndex
from keycluster.cluster.versions import Since


class WebIdentity(Record, frozen=True):
    """The identity asserted by an identity token. Its claims are those that a trust policy can test."""

    issuer: str  # The issuer's URL.
    claims: tuple[tuple[str, tuple[str, ...]], ...]  # Sorted by name, with all their values.
    audience: Annotated[str, Since(3)] = ""  # The one of the token's audiences that the account must accept.
    key_fingerprint: Annotated[str, Since(3)] = ""  # The key that verified the token. `apply` checks it again.
    digest: Annotated[str, Since(4)] = ""  # SHA-256 of the token, in hex. It tells one subject's tokens apart.

    def for_session(self) -> WebIdentity:
        """Returns the part that a session stores, which is also all that a version 2 region knows."""
        return WebIdentity(self.issuer, tuple(claim for claim in self.claims if claim[0] in ("amr", "aud", "sub")))

    def values(self, claim: str) -> tuple[str, ...]:
        """Returns the claim's values, or an empty tuple if the token doesn't have it."""
        return dict(self.claims).get(claim, ())


class LoginCertificate(Record, frozen=True):
    """A certificate that was presented to a trust anchor (`schema/roles_anywhere/`)."""

    anchor_arn: str
    fingerprint: str  # SHA-256, in hex.
    serial: str  # In hex.
    name: str  # Its URI, or else its subject, or else its DNS name.
    source_identity: str

    @property
    def identity(self) -> str:
        """`Caller.identity`, and the same in audit records."""
        return "\n".join((self.anchor_arn, self.fingerprint, self.serial, self.name))


class SessionOrigin(Record, frozen=True):
    """The credentials that a role session came from (`sessions.py`). One from before version 3 names only its role."""

    index: LogIndex  # The log entry that started the session; 0 if it is from before version 3.
    sources: tuple[str, ...]  # Access key ids, roles' unique ids and issuers' URLs. Revoking one revokes the session.
    holder: str = ""  # The caller whose quota the session uses.
    started_by: str = ""  # For display: a user's ARN, another account's number, or a token's issuer and subject.
    access_key_id: str = ""  # For display: the long-term access key that started the chain, if it is the account's.
    lacks_sessions: Annotated[bool, Since(7)] = False  # Whether the chain had sessions that `sources` has dropped.
    certificate: Annotated[LoginCertificate | None, Since(8)] = None  # It started the chain, in this account.


class OperatorLogin(Record, frozen=True):
    """The login to which an operator's session belongs (`region/operators.py`)."""

    binding: str
    binding_created: ClusterTime
    name: str  # The person's, for display.
    id: str  # The same for all renewals.


class AccessKeyRecord(Record, frozen=True):
    """A credential of an account's root, of a user, or of a role's session. Its secret is generated, shown once and
    stored sealed."""

    access_key_id: str
    account: AccountId
    principal: str  # An ARN. In version 1 it is always that of the account's root.
    secret_sealed: bytes  # Purpose ACCESS_KEY, owner = the access key id.
    version: int
    operator: bool  # Whether it may perform operations on the region itself.
    active: bool
    created: ClusterTime
    identity: Annotated[str, Since(2)] = ""  # Unique id of the user or role. Empty: the account's root.
    expires: Annotated[ClusterTime, Since(2)] = ClusterTime(0)  # Set only for a session.
    web_identity: Annotated[WebIdentity | None, Since(2)] = (
        None  # The token's identity, if a token assumed the role. For audit records.
    )
    scope: Annotated[str, Since(3)] = ""  # An operator's limited scope (`scopes.py`). `operator` is false with one.
    origin: Annotated[SessionOrigin | None, Since(3)] = None  # Set only for a session.
    has_terms: Annotated[bool, Since(5)] = False  # If set, the session must have a row of policies and tags.
    accounts_left: Annotated[int, Since(7)] = 0  # With the scope `accounts`: how many more it may create.
    login: Annotated[OperatorLogin | None, Since(8)] = None  # Set only for an operator's session.
    name: Annotated[str, Since(8)] = ""
    creator: Annotated[str, Since(8)] = ""  # For display. Not set for a user's access key or a session.
    person: Annotated[str, Since(8)] = ""  # Whose login led to this permanent key, or to the one that began a chain.
    valid_until: Annotated[ClusterTime, Since(8)] = ClusterTime(0)  # Only for a permanent key with a limited scope.
    lock_outs: Annotated[int, Since(8)] = 0  # `RegionRecord.lock_outs` at its creation. A later lock-out ends it.
    is_locked_out: Annotated[bool, Since(8)] = False  # Whether it was deactivated because a lock-out had ended it.

    @property
    def has_reserve(self) -> bool:
        """Whether it may use the capacity that is reserved for operators, so that no flood delays its revocations."""
        return self.operator or self.scope in DAILY_SCOPES

    @override
    def __repr__(self) -> str:
        return f"AccessKeyRecord({self.access_key_id}, account={self.account}, active={self.active})"


def access_key_row(access_key_id: str) -> bytes:
    return access_key_id.encode()


def load_access_key(state: StateReader, access_key_id: str) -> AccessKeyRecord | None:
    return load(state, Table.ACCESS_KEYS, access_key_row(access_key_id), AccessKeyRecord)


class NewCredential(Part, frozen=True):
    """The id and sealed secret of an access key that the proposer generated."""

    access_key_id: str
    secret_sealed: bytes  # Sealed like `AccessKeyRecord.secret_sealed`.

    @override
    def __repr__(self) -> str:
        return f"NewCredential({self.access_key_id})"
