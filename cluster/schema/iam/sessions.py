"""The commands and operations for sessions, and their rows from version 3 on (decisions/users-and-sessions.md).

A session names its *sources*: its role, the access key or the issuer and person that started its chain, and the roles
and sessions in between. Revoking a source writes one row with the log index of the revocation. Every older session with
that source is invalid from then on, however many there are. Their rows are deleted later, in batches, and the
revocation's row last.
"""

from hashlib import sha256
from typing import Annotated, ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.invariant import require
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    Footprint,
    SentBy,
    no_details,
    read,
    recorded_tags,
    size_only,
    write,
)
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord, NewCredential, WebIdentity
from keycluster.cluster.schema.iam.people import is_person_revoked, person_behind
from keycluster.cluster.schema.operation import iam_operation, native_operation
from keycluster.cluster.schema.records import ONLY_ROW, Record, StateReader, Table, load
from keycluster.cluster.schema.region.clock import load_correction
from keycluster.cluster.types import AccountId, ClusterTime, LogIndex
from keycluster.cluster.versions import Since

ROLE_SESSIONS_MAX: Final = 25_000
"""The limit on sessions per role: half of the account's limit."""
CALLER_SESSIONS_MAX: Final = 12_500
"""The limit per caller, across all roles of an account: a quarter of the account's limit, and half of a role's."""
TOKENS_MAX: Final = 50_000
"""The limit on an account's credentials from GetSessionToken. Anybody may get them, so role sessions don't share it."""
TOKENS_RESERVED: Final = 10
"""A user or root can have this many even beyond `TOKENS_MAX`, so that others can't lock it out."""
TOKENS_HOLDER: Final = "session tokens"
"""The name under which SESSION_COUNTS has their number."""
SOURCES_MAX: Final = 32
"""The most credentials, roles and sessions that one session may descend from.

That is enough for a chain of 16 roles, or a session that renews every two minutes.
"""

SOURCE_BYTES: Final = 16

POLICY_ARNS_MAX: Final = 10
TAGS_MAX: Final = 50
TERMS_BYTES_MAX: Final = 8_192
"""The limit on the total size of a session's inline policy, policy ARNs and tags, in UTF-8.

AWS compresses them into a session token of at most 4,096 bytes.
"""
TOKEN_SECONDS_DEFAULT: Final = 12 * 3_600
TOKEN_SECONDS_MAX: Final = 36 * 3_600
"""The lifetimes of a user's credentials from GetSessionToken. A root's expire after an hour at most."""


class SessionTermsRecord(Record, frozen=True):
    """The session policies and session tags of a role session. There is no row for a session that has neither."""

    policy: str = ""
    policy_arns: tuple[str, ...] = ()  # Managed policies. Decisions use their current default versions.
    tags: tuple[tuple[str, str], ...] = ()  # Includes the transitive tags of the session that started this one.
    transitive_tag_keys: tuple[str, ...] = ()  # The tags that pass to sessions chained from this one.
    policy_ids: Annotated[tuple[str, ...], Since(4)] = ()  # The unique id behind each of `policy_arns`.

    @property
    def transitive_tags(self) -> tuple[tuple[str, str], ...]:
        return tuple(tag for tag in self.tags if tag[0] in self.transitive_tag_keys)


NO_TERMS: Final = SessionTermsRecord()


class RevocationRecord(Record, frozen=True):
    """Revokes the sessions that descend from one credential, issuer or role and started before log entry `index`."""

    index: LogIndex


class SessionCountRecord(Record, frozen=True):
    """The number of stored sessions of a role or caller. There is no row for zero."""

    sessions: int


class SessionMigrationRecord(Record, frozen=True):
    """Exists until all sessions from older versions are in the indexes."""

    after: bytes  # The last row of SESSION_ENDS that was migrated.


def source_row(source: str) -> bytes:
    """Hashes an access key id, a role's unique id or an issuer's URL to a row key of fixed length."""
    return sha256(source.encode()).digest()[:SOURCE_BYTES]


def source_session_row(source: str, started: LogIndex, access_key_id: str) -> bytes:
    return source_row(source) + started.to_bytes(8, "big") + access_key_id.encode()


def parse_source_session_row(row: bytes) -> tuple[LogIndex, str]:
    return LogIndex(int.from_bytes(row[SOURCE_BYTES : SOURCE_BYTES + 8], "big")), row[SOURCE_BYTES + 8 :].decode()


def account_session_row(account: AccountId, identity: str = "", access_key_id: str = "") -> bytes:
    """Returns a row key in ACCOUNT_SESSIONS or, without the later arguments, an account's or identity's prefix."""
    return f"{account}{identity}{access_key_id}".encode()


def session_count_row(account: AccountId, holder: str) -> bytes:
    """Returns a row key in SESSION_COUNTS. `holder` is a role's unique id, or `SessionOrigin.holder`."""
    return account.encode() + source_row(holder)


def session_terms_row(account: AccountId, access_key_id: str) -> bytes:
    return f"{account}{access_key_id}".encode()


def load_session_terms(state: StateReader, session: AccessKeyRecord) -> SessionTermsRecord | None:
    if not session.expires:
        return None
    row = session_terms_row(session.account, session.access_key_id)
    terms = load(state, Table.SESSION_TERMS, row, SessionTermsRecord)
    # Without its policies, the session would have all of its role's permissions (security.md, 5).
    require(terms is not None or not session.has_terms, "the row of a session's policies and tags is missing")
    return terms


def is_role_session(access_key: AccessKeyRecord) -> bool:
    """Whether the access key came from assuming a role."""
    return access_key.principal.partition("/")[0].endswith(":assumed-role")


def is_session_token(access_key: AccessKeyRecord) -> bool:
    """Whether the access key came from GetSessionToken."""
    return bool(access_key.expires) and access_key.login is None and not is_role_session(access_key)


def count_sessions(state: StateReader, account: AccountId, holder: str) -> int:
    count = load(state, Table.SESSION_COUNTS, session_count_row(account, holder), SessionCountRecord)
    return 0 if count is None else count.sessions


def load_migration(state: StateReader) -> SessionMigrationRecord | None:
    return load(state, Table.SESSION_MIGRATION, ONLY_ROW, SessionMigrationRecord)


def sources_of(access_key: AccessKeyRecord) -> tuple[str, ...]:
    """The ids whose revocation or deletion invalidates the access key, other than its own."""
    if access_key.origin is not None:
        return access_key.origin.sources
    return (access_key.identity,) if access_key.identity else ()


def is_revoked(state: StateReader, access_key: AccessKeyRecord) -> bool:
    """Whether the access key is a session that a time correction, or the revocation of a source, has ended."""
    if not access_key.expires:
        return False
    started = 0 if access_key.origin is None else access_key.origin.index
    if (correction := load_correction(state)) is not None and correction.index > started:
        return True
    for source in sources_of(access_key):
        revocation = load(state, Table.REVOCATIONS, source_row(source), RevocationRecord)
        if revocation is not None and revocation.index > started:
            return True
    # A session from before version 8 lacks the person among its sources.
    token = access_key.web_identity
    return token is not None and not person_behind(access_key) and is_person_revoked(state, token)


class AssumeRole(Body, frozen=True, tag=122):
    since: ClassVar[int] = features.IDENTITIES.since
    is_deferrable: ClassVar[bool] = True

    role_arn: str
    session: str
    seconds: int
    external_id: str
    credential: NewCredential
    policy: Annotated[str, Since(3)] = ""
    policy_arns: Annotated[tuple[str, ...], Since(3)] = ()
    tags: Annotated[tuple[tuple[str, str], ...], Since(3)] = ()
    transitive_tag_keys: Annotated[tuple[str, ...], Since(3)] = ()
    inherited_tags: Annotated[tuple[tuple[str, str], ...], Since(4)] = ()
    """The calling session's transitive tags, for the audit record. `apply` reads them from that session's row."""


class AssumeRoleWithWebIdentity(Body, frozen=True, tag=123):
    """Starts a session for a token that the proposer has verified. The caller has no access key."""

    since: ClassVar[int] = features.IDENTITIES.since
    is_deferrable: ClassVar[bool] = True

    role_arn: str
    session: str
    seconds: int
    credential: NewCredential
    web_identity: WebIdentity
    token_expires: ClusterTime
    policy: Annotated[str, Since(3)] = ""
    policy_arns: Annotated[tuple[str, ...], Since(3)] = ()
    tags: Annotated[tuple[tuple[str, str], ...], Since(3)] = ()
    transitive_tag_keys: Annotated[tuple[str, ...], Since(3)] = ()


class RevokeRoleSessions(Body, frozen=True, tag=126):
    """Revokes one session, or all current sessions of a role. Exactly one of the fields is set."""

    since: ClassVar[int] = features.SESSION_REVOCATION.since

    role: str
    access_key_id: str


class GetSessionToken(Body, frozen=True, tag=127):
    since: ClassVar[int] = features.SESSION_TOKENS.since
    is_deferrable: ClassVar[bool] = True

    seconds: int
    credential: NewCredential


DECLARATIONS: Final = (
    # Any valid access key may ask for its own identity, regardless of policies.
    read(
        iam_operation(
            "sts:GetCallerIdentity",
            "Returns the account and principal of the caller's access key.",
            clearances=0,
            notes="""
            It is the only operation that can be presigned. Others get `IncompleteSignature`, because a replay would
            repeat a write or return credentials. The URL is valid for `X-Amz-Expires` seconds and for 15 minutes at
            most, and stops working with its access key. Each use is in the signer's audit trail, with the sender's
            address.

            IAM and STS take their parameters from a POST's body, or from the URL of a GET or POST. The URL and headers
            are limited to 16 KiB together. Proxies often log URLs, so send an identity token in the body.
            """,
        ),
        recorded=(),
        resources=(),
    ),
    write(
        AssumeRole,
        iam_operation(
            "sts:AssumeRole",
            "Assumes a role, and returns temporary credentials for it.",
            refused=(
                "serial_number",
                "token_code",
                "source_identity",
                "provided_contexts",
                "minimum_session_token_size",
            ),
            notes="""
            A duplicate or reserved tag key, an overridden transitive tag, or a transitive key without its tag gets
            `InvalidParameterValue`. As in CloudTrail, the audit record's `requestParameters` has `policy`,
            `policyArns`, `tags` and `transitiveTagKeys`. Tags from an identity token are in `principalTags`, and
            inherited ones in `incomingTransitiveTags`.
            """,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(assumed_role=body.role_arn, new_policy=body.policy),
        recorded={
            "role_arn": lambda body: body.role_arn,
            "role_session_name": lambda body: body.session,
            "duration_seconds": lambda body: body.seconds,
            "external_id": lambda body: body.external_id or None,
            "policy": lambda body: body.policy or None,
            "policy_arns": lambda body: [{"arn": arn} for arn in body.policy_arns] or None,
            "tags": lambda body: recorded_tags(body.tags),
            "transitive_tag_keys": lambda body: body.transitive_tag_keys or None,
            "incoming_transitive_tags": lambda body: dict(body.inherited_tags) or None,
        },
        resources=("role_arn",),
        details=no_details,
        restore=AfterRestore(Effect.GRANTS, has_steps=False),
    ),
    write(
        AssumeRoleWithWebIdentity,
        iam_operation(
            "sts:AssumeRoleWithWebIdentity",
            "Assumes a role with an identity token, for workloads that have no access key.",
            refused=("provider_id", "minimum_session_token_size"),
            notes="""
            The identity token is a JWT of up to 20,000 characters, with `iss`, `sub`, `exp`, and an accepted audience
            in `aud` or `azp`. Clocks may differ by five minutes. Surrounding white space is ignored, and so are empty
            or null optional claims. A token that the role doesn't trust gets `AccessDenied`, whatever its audience, so
            that its holder learns nothing about the account's providers.

            The claim `https://aws.amazon.com/tags` has session tags, as `{"principal_tags": {"tenant": ["acme"]},
            "transitive_tag_keys": ["tenant"]}` or in AWS's flattened form. A role that doesn't allow `sts:TagSession`
            rejects such a token. The claim `https://aws.amazon.com/role_session_name` names the session.
            `RoleSessionName` can then be left out, and must not differ.
            """,
        ),
        sent_by=SentBy.TOKEN,
        grows=True,
        cost=lambda body: Footprint(assumed_role=body.role_arn, new_policy=body.policy),
        recorded={
            "role_arn": lambda body: body.role_arn,
            "role_session_name": lambda body: body.session,
            "duration_seconds": lambda body: body.seconds,
            "policy": lambda body: body.policy or None,
            "policy_arns": lambda body: [{"arn": arn} for arn in body.policy_arns] or None,
            "principal_tags": lambda body: dict(body.tags) or None,
            "transitive_tag_keys": lambda body: body.transitive_tag_keys or None,
        },
        resources=("role_arn",),
        details=no_details,
        restore=AfterRestore(Effect.GRANTS, has_steps=False),
    ),
    write(
        GetSessionToken,
        iam_operation(
            "sts:GetSessionToken",
            "Returns temporary credentials with the caller's permissions, except for IAM and operators' operations.",
            refused=("serial_number", "token_code", "minimum_session_token_size"),
            clearances=0,
            notes="""
            Only a user or root with a long-term access key can call it, and no policy can allow or deny it. The
            credentials last 15 minutes to 36 hours, by default 12 hours, and a root's an hour at most. They can't call
            GetSessionToken again. A user's calls with them are recorded with the type `IAMUser`, the temporary
            `accessKeyId`, and a `sessionContext`.
            """,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=size_only,
        recorded={"duration_seconds": lambda body: body.seconds},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.GRANTS, has_steps=False),
    ),
    # AWS lacks these two. Their actions have the prefix `iam:`, so that `iam:*` allows and denies them.
    read(
        native_operation(
            "ListRoleSessions",
            "Lists a role's or the account's sessions (paginated).",
            action="iam:ListRoleSessions",
            notes="""
            It needs `iam:ListRoleSessions` on the role, or on `role/*` for the whole account. With `AccessKeyId` it
            finds one session, also one that the caller started in another account.
            """,
        ),
        recorded=("role_name", "limit", "marker"),
        resources=("role_name",),
    ),
    write(
        RevokeRoleSessions,
        native_operation(
            "RevokeRoleSessions",
            "Revokes one session or all of a role's, and those chained from them. On return, no node accepts them.",
            action="iam:RevokeRoleSessions",
            notes="""
            It needs `iam:RevokeRoleSessions` on the role, or, for a session from GetSessionToken, on the user or root.
            The access key that started a session can revoke it without that permission.
            """,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(role=body.role),
        recorded={"role_name": lambda body: body.role, "access_key_id": lambda body: body.access_key_id},
        resources=("role_name",),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=False),
    ),
)
