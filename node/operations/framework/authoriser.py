"""What callers of one node may do. `apply` decides by the same functions (`cluster/authorisation/`).

Users and roles are kept with their policies compiled, each beside its row in the node's cache. So are keys.

What policies say is kept too (`node/operations/caches/decision_cache.py`). A kept verdict names key and identity by
numbers that are never given again. Whoever's row is written, or read once more, is another object from that step on. So
no verdict can outlive what it rests on. What a grant allows isn't kept: each request looks for the grant, in rows that
are cached like others (`node/operations/caches/grant_cache.py`). Nor are refusals.
"""

from contextlib import suppress
from functools import lru_cache, partial
from itertools import count
from typing import Any, Final, Protocol

from keycluster.cluster.authorisation.authorise import authorise_on, authorise_on_key, check_end, further_actions
from keycluster.cluster.authorisation.principals import Subject, policies_of, principal_for
from keycluster.cluster.authorisation.request_context import (
    NO_VALUES,
    Sender,
    Values,
    context_of,
    encryption_context_of,
    values_of_command,
    values_of_request,
)
from keycluster.cluster.crypto.blob import BlobMalformed, parse_blob
from keycluster.cluster.key_specs import SYMMETRIC_DEFAULT
from keycluster.cluster.policies import Context, Principal, Reason, root
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.identities import IdentityKind, RoleRecord, UserRecord, kind_of, role_row, user_row
from keycluster.cluster.schema.records import AccessKeyRecord, RegionRecord, Table, load_access_key
from keycluster.cluster.store.state import StateView
from keycluster.cluster.types import AccountId, ClusterTime, KeyId
from keycluster.cluster.wire.errors import UnrecognizedClientException
from keycluster.cluster.wire.operations import ReEncryptRequest
from keycluster.node.audit.record import RoleSession
from keycluster.node.operations.caches.cached_key import CachedKey
from keycluster.node.operations.caches.decision_cache import DecisionCache
from keycluster.node.operations.caches.grant_cache import GrantCache
from keycluster.node.operations.caches.row_cache import Row, RowCache

Permission = tuple[int, int, str, str]
"""The numbers of key and identity, the principal, and the action."""

VERDICT_BYTES_MAX: Final = 40 << 20
"""Once the kept verdicts take this much, all are forgotten: that costs one decision each."""
ROWS_MAX: Final = 4_096
"""Principals whose users' or roles' rows are known."""
PRINCIPALS_MAX: Final = 4_096
"""Users and sessions whose principals are cached. One takes 2 kB at most."""
SESSIONS_MAX: Final = 4_096
"""Sessions whose beginnings are known."""
GONE_TEXT: Final = "The security token included in the request is invalid."

_numbers: Final = count(1)
_ROOT: Final = 0
"""In the place of a user's or role's number: an account's root has no policies of its own."""


class CachedIdentity:
    """A user or role, ready to be asked for."""

    __slots__ = ("number", "policies", "record")

    def __init__(self, record: UserRecord | RoleRecord) -> None:
        self.record = record
        self.policies = policies_of(record)
        self.number = next(_numbers)

    @property
    def policy_bytes(self) -> int:
        """The most memory that the compiled policies take."""
        return sum(policy.memory_bytes for policy in self.policies)


class NodeState(Protocol):
    """The part of `NodeContext` that authorisation reads."""

    region: str
    cache: RowCache

    @property
    def view(self) -> StateView: ...

    @property
    def region_record(self) -> RegionRecord: ...

    def now(self) -> ClusterTime: ...

    def identity(self, row: Row) -> CachedIdentity | None: ...

    def key_id_of(self, text: str, caller: Caller, *, action: str) -> KeyId | None: ...


class Authoriser:
    """One node's."""

    def __init__(self, node: NodeState) -> None:
        self._node = node
        self._now = node.now
        self._kept: dict[Permission, DecisionCache] = {}
        self._verdict_bytes = 0
        self._principals: dict[tuple[str, str], Principal] = {}
        self._grants = GrantCache(node.cache)
        self._sessions: dict[str, RoleSession] = {}

    def check(self, caller: Caller, action: str, key: CachedKey, request: Any) -> None:
        """Raises AccessDeniedException unless the caller may carry out `action` on `key`.

        `request` is what it asks for, as a wire type: conditions may ask what it says.
        """
        identity = self.identity(caller) if caller.identity else None
        permission = (key.number, _ROOT if identity is None else identity.number, caller.principal, action)
        kept = self._kept.get(permission)
        if kept is not None:
            allowed = kept.find(caller, request, self._now)
            if allowed or (allowed is False and self._granted(caller, identity, action, key, request)):
                return
        asked: set[tuple[str, str]] = set()
        verdict = authorise_on_key(
            self._subject(caller, identity),
            action,
            key.record,
            arn=key.arn,
            policy=key.policy,
            context=_noting(self._context(caller, action, request, key), asked),
            grant=lambda: self._granted(caller, identity, action, key, request),
        )
        if self._verdict_bytes >= VERDICT_BYTES_MAX:
            self._kept.clear()
            self._verdict_bytes, kept = 0, None
        if kept is None:
            kept = DecisionCache(action)
        if size := kept.keep(asked, caller, request, self._now, allowed=verdict.reason is not Reason.GRANTED):
            self._kept[permission] = kept
            self._verdict_bytes += size

    def _granted(
        self, caller: Caller, identity: CachedIdentity | None, action: str, key: CachedKey, request: Any
    ) -> str:
        """The id of a grant that allows it, or an empty text."""
        principal = self._principal(caller, identity)
        context = encryption_context_of(action, request)
        return self._grants.allowing(self._node.view, key.record.key_id, principal, action, context)

    def check_on(self, caller: Caller, action: str, resource: str, request: Any) -> None:
        """The same for what the ARN `resource` names in the caller's account. `*` stands for nothing in particular."""
        if not caller.is_root:  # Who may do everything there.
            subject = self._subject(caller, self.identity(caller))
            authorise_on(subject, action, resource, self._context(caller, action, request, None))

    def check_command(self, caller: Caller, action: str, key: CachedKey | None, body: Body) -> None:
        """Raises what `apply` would in this node's state, for a command that no grant can allow.

        It only saves slow work for those who may not ask for it. `apply` decides.
        """
        subject = self._subject(caller, self.identity(caller) if caller.identity else None)
        of_key = NO_VALUES if key is None else key.values
        context = context_of(partial(self._sender, caller), of_request=values_of_command(body), of_key=of_key)
        if key is None:
            for needed in (action, *further_actions(body, self._node.region_record.version)):
                authorise_on(subject, needed, "*", context)
        else:
            authorise_on_key(
                subject, action, key.record, arn=key.arn, policy=key.policy, context=context, grant=lambda: ""
            )

    def check_credential(self, access_key: AccessKeyRecord) -> None:
        """Raises UnrecognizedClientException if the user or role is gone that the access key acts for, and
        ExpiredTokenException after a session's end."""
        self.identity(access_key)
        if access_key.expires:
            check_end(access_key, self._now())

    def identity(self, caller: Caller | AccessKeyRecord) -> CachedIdentity:
        """The user or role that somebody acts for. Raises UnrecognizedClientException if it is gone."""
        identity = self._node.identity(_row_of(caller.account, caller.principal, caller.identity))
        if identity is None or identity.record.unique_id != caller.identity:
            raise UnrecognizedClientException(GONE_TEXT)
        return identity

    def session(self, caller: Caller) -> RoleSession | None:
        """What records show of a role's session. It stays the same as long as there is the access key."""
        known = self._sessions.get(caller.access_key_id)
        if known is not None or not caller.identity.startswith(IdentityKind.ROLE.value):
            return known
        record = load_access_key(self._node.view, caller.access_key_id)
        identity = self._node.identity(_row_of(caller.account, caller.principal, caller.identity))
        if record is None or identity is None or identity.record.unique_id != caller.identity:
            return None
        if len(self._sessions) >= SESSIONS_MAX:
            self._sessions.clear()
        issuer = "" if record.web_identity is None else record.web_identity.issuer
        role = principal_for(identity.record, self._node.region_record.partition, caller.principal).identity_arn
        self._sessions[caller.access_key_id] = known = RoleSession(role, record.created, issuer)
        return known

    def _subject(self, caller: Caller, identity: CachedIdentity | None) -> Subject:
        return Subject(self._principal(caller, identity), () if identity is None else identity.policies)

    def _principal(self, caller: Caller, identity: CachedIdentity | None) -> Principal:
        known = self._principals.get((caller.identity, caller.principal))
        if known is None:
            partition = self._node.region_record.partition
            if identity is None:
                known = root(caller.account, partition)
            else:
                known = principal_for(identity.record, partition, caller.principal)
            if len(self._principals) >= PRINCIPALS_MAX:
                self._principals.clear()
            self._principals[caller.identity, caller.principal] = known
        return known

    def _values(self, caller: Caller, action: str, request: Any, key: CachedKey | None) -> Values:
        values = values_of_request(action, request)
        if key is not None and isinstance(request, ReEncryptRequest):
            is_same = self._other_key(caller, action, request) == key.record.key_id
            values["kms:ReEncryptOnSameKey", ""] = ("true" if is_same else "false",)
        return values

    def _other_key(self, caller: Caller, action: str, request: ReEncryptRequest) -> KeyId | None:
        """The second of the two keys that ReEncrypt is about. A dry run may name the first without a ciphertext."""
        name: str | None = request.destination_key_id
        if action == "kms:ReEncryptTo":
            name = request.source_key_id
            if request.source_encryption_algorithm in (None, SYMMETRIC_DEFAULT):
                with suppress(BlobMalformed):
                    return parse_blob(request.ciphertext_blob or b"").key_id
        return None if name is None else self._node.key_id_of(name, caller, action=action)

    def _sender(self, caller: Caller) -> Sender:
        session = self.session(caller) if caller.identity else None
        return Sender(self._node.region, self._now(), caller, None if session is None else session.begun)

    def _context(self, caller: Caller, action: str, request: Any, key: CachedKey | None) -> Context:
        return context_of(
            partial(self._sender, caller),
            of_request=self._values(caller, action, request, key),
            of_key=NO_VALUES if key is None else key.values,
        )


def _noting(context: Context, asked: set[tuple[str, str]]) -> Context:
    """The same, and notes what it is asked for."""

    def noting(name: str, part: str) -> tuple[str, ...]:
        asked.add((name, part))
        return context(name, part)

    return noting


@lru_cache(maxsize=ROWS_MAX)
def _row_of(account: AccountId, principal: str, unique_id: str) -> Row:
    """The row of the user or role that a principal's ARN names. Neither is ever renamed."""
    names = principal.split("/")
    if kind_of(unique_id) is IdentityKind.ROLE:
        return Table.ROLES, role_row(account, names[1])
    return Table.USERS, user_row(account, names[-1])
