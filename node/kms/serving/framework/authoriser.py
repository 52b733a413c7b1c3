"""Authorises requests at the node that receives them. `apply` uses the same functions (`cluster/authorisation/`).

Users, roles, sessions and keys are held in the row cache with their policies.

Policy decisions are cached too (`node/kms/serving/caches/decision_cache.py`). A cached decision refers to its key, its
identity and its session's policies by numbers that are never reused. When one of their rows is rewritten or reloaded,
they become a new object with a new number, so no decision can outlive its inputs. Denials aren't cached here, and
neither are permissions from grants: each request looks up its grant in `node/kms/serving/caches/grant_cache.py`.
"""

from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from keycluster.cluster.authorisation.authorise import (
    authorise_on,
    authorise_on_key,
    check_active,
    check_end,
    further_actions,
)
from keycluster.cluster.authorisation.denials import denial
from keycluster.cluster.authorisation.guardrail import guardrail_of
from keycluster.cluster.authorisation.principal_policies import NO_SESSION_POLICIES
from keycluster.cluster.authorisation.principals import Subject, compile_subject, principal_for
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
from keycluster.cluster.policies import Context, Policy, Principal, Reason, root
from keycluster.cluster.policies.budget import SERVING
from keycluster.cluster.policies.condition_keys import SUSPENSION
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord, load_access_key
from keycluster.cluster.schema.iam.identities import SESSION_KEY_PREFIX, IdentityKind
from keycluster.cluster.schema.iam.sessions import is_role_session, session_terms_row
from keycluster.cluster.schema.operation import Operation, Plane, Scope
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.store.state import StateView
from keycluster.cluster.types import ClusterTime, KeyId
from keycluster.cluster.wire.errors import UnrecognizedClientException
from keycluster.cluster.wire.operations import ReEncryptRequest
from keycluster.node.kms.audit.record import RoleSession
from keycluster.node.kms.audit.session_origins import earlier_callers
from keycluster.node.kms.serving.caches.cached_identity import CachedIdentity, CachedTerms, cache_identity, cache_terms
from keycluster.node.kms.serving.caches.cached_key import CachedKey
from keycluster.node.kms.serving.caches.decision_cache import DecisionCache
from keycluster.node.kms.serving.caches.grant_cache import GrantCache
from keycluster.node.kms.serving.caches.row_cache import Row, RowCache

CallerKey = tuple[str, int, int]
"""`Caller.credential`, and the numbers of the caller's identity and of its session's terms, or 0 if it has none."""
Permission = tuple[int, CallerKey, str]
"""The key of a `DecisionCache`: the key's number, the caller, and the action."""

VERDICT_BYTES_MAX: Final = 40 << 20
"""When the cached decisions reach this size, all of them are dropped, which costs one evaluation each."""
PRINCIPALS_MAX: Final = 4_096
"""The size of the cache of users' and sessions' principals. One takes at most 2 kB."""
SESSIONS_MAX: Final = 4_096
"""The size of the cache of sessions' roles, start times and origins."""
CALLERS_MAX: Final = 4_096
"""The most access keys that have shortcuts to their rows."""
ACTIVE_MAX: Final = 16_384
"""The most access keys that are known not to be suspended: 2 MB."""
GONE_TEXT: Final = "The security token included in the request is invalid."

_IDENTITIES: Final = Table.IDENTITIES  # Looking up a global name is ten times as fast as an enum member.
_ROLE: Final = IdentityKind.ROLE.value
_ROOT: Final = 0
"""The identity number used for an account's root, which has no identity policies."""


class _Session(NamedTuple):
    """The facts about a temporary access key that never change."""

    recorded: RoleSession
    terms_row: Row | None
    """The row with the session's policies and tags, or None if it has neither."""


class NodeState(Protocol):
    """The part of `NodeContext` that authorisation reads."""

    region: str
    cache: RowCache

    @property
    def view(self) -> StateView: ...

    @property
    def region_record(self) -> RegionRecord: ...

    def now(self) -> ClusterTime: ...

    def key_id_of(self, text: str, caller: Caller, *, action: str) -> KeyId | None: ...


class Authoriser:
    """Checks callers' permissions against the applied state, and caches the decisions."""

    def __init__(self, node: NodeState) -> None:
        self._node = node
        self._now = node.now
        self._kept: dict[Permission, DecisionCache | bool] = {}
        self._verdict_bytes = 0
        self._epoch = 0  # Counts the calls of `forget_decisions`.
        self._principals: dict[tuple[int, str], Principal] = {}
        self._grants = GrantCache(node.cache)
        self._sessions: dict[str, _Session] = {}
        # These two are keyed by access key id, and valid only until the state changes (`forget_callers`).
        self._caller_keys: dict[str, CallerKey] = {}
        self._expiries: dict[str, ClusterTime] = {}
        self.active: set[str] = set()
        """The access keys that have passed `check_account` since the last change of a suspension."""
        self.is_unguarded = False
        """Whether the region is known to have no guardrail. Only then may an account's root skip `check`."""
        self._guardrail: Policy | None = None

    def check(self, caller: Caller, action: str, key: CachedKey, request: Any) -> None:
        """Raises AccessDeniedException unless the caller may perform `action` on `key`.

        `request` is the request's wire type, which supplies condition values.
        """
        permission = (key.number, self._caller_keys.get(caller.access_key_id) or self._find_caller_key(caller), action)
        kept = self._kept.get(permission)
        if kept is not None:
            allowed = kept if isinstance(kept, bool) else kept.find(caller, request, self._now)
            if allowed or (allowed is False and self._granted(caller, action, key, request)):
                return
        asked: set[tuple[str, str]] = set()
        verdict = authorise_on_key(
            self.subject(caller),
            action,
            key.record,
            arn=key.arn,
            policy=key.policy,
            context=_noting(self._context(caller, action, request, key), asked),
            grant=lambda: self._granted(caller, action, key, request),
        )
        if caller.scope:  # Otherwise a key with the scope `all` could repeat the read without showing as an auditor.
            return
        if self._verdict_bytes >= VERDICT_BYTES_MAX:
            self._kept.clear()
            self._verdict_bytes, kept = 0, None
        if not isinstance(kept, DecisionCache):
            kept = DecisionCache(action)
        allowed = verdict.reason is not Reason.GRANTED
        if size := kept.keep(asked, caller, request, self._now, allowed=allowed):
            # Most decisions test no condition, and so hold for every request. Without a `DecisionCache`, they take a
            # fraction of the memory. They still count in full, or expired sessions would fill the space again.
            self._kept[permission] = kept if asked else allowed
            self._verdict_bytes += size

    def precompile(self, caller: Caller) -> None:
        """Raises NotCompiledYet before a key is looked up, so that the delay doesn't reveal whether the key exists."""
        if caller.identity:
            self.subject(caller)

    def permissions_version(self, caller: Caller) -> tuple[CallerKey, int]:
        """Returns a value that changes whenever the caller's policies, tags or organisation do."""
        return self._caller_keys.get(caller.access_key_id) or self._find_caller_key(caller), self._epoch

    def _find_caller_key(self, caller: Caller) -> CallerKey:
        if not caller.identity:
            return caller.credential, _ROOT, 0
        identity, terms = self.identity(caller), self._terms(caller)
        if len(self._caller_keys) >= CALLERS_MAX:
            self._caller_keys.clear()
        found = caller.credential, identity.number, 0 if terms is None else terms.number
        self._caller_keys[caller.access_key_id] = found
        return found

    def forget_callers(self) -> None:
        """Drops the shortcuts to callers' rows. Called for every change of the state, whichever rows it wrote."""
        self._caller_keys.clear()
        self._expiries.clear()

    def forget_decisions(self) -> None:
        """Drops all cached decisions, after a write to a row that they depend on but don't refer to."""
        self._kept.clear()
        self._verdict_bytes = 0
        self._epoch += 1
        self.active.clear()
        self.is_unguarded, self._guardrail = False, None

    def guardrail(self) -> Policy | None:
        if self._guardrail is None and not self.is_unguarded:
            self._guardrail = guardrail_of(self._node.view, self._node.region_record)
            self.is_unguarded = self._guardrail is None
        return self._guardrail

    def check_account(self, access_key: AccessKeyRecord, operation: Operation) -> None:
        """Raises AccessDeniedException if a suspension stops the access key from calling the operation."""
        # Any client lists the nodes when it connects, an operator's too.
        is_operators = access_key.operator and (operation.plane is Plane.OPERATOR or Scope.DAILY in operation.scopes)
        check_active(self._node.view, access_key, is_operators=is_operators)
        if not is_operators:
            if len(self.active) >= ACTIVE_MAX:
                self.active.clear()
            self.active.add(access_key.access_key_id)

    def _granted(self, caller: Caller, action: str, key: CachedKey, request: Any) -> str:
        """Returns the id of a grant that allows the request, or "" if there is none."""
        principal = self._principal(caller, self.identity(caller) if caller.identity else None)
        context = encryption_context_of(action, request)
        return self._grants.allowing(self._node.view, key.record.key_id, principal, action, context)

    def check_on(
        self, caller: Caller, action: str, resource: str, request: Any, *, of_resource: Values = NO_VALUES
    ) -> None:
        """Raises AccessDeniedException unless the caller may perform `action` on `resource`, which has no policy.

        `resource` is an ARN in the caller's account, or `*`.
        """
        if caller.scope:  # Its scope has allowed the operation, and no policy applies to it.
            return
        # An account's root may do everything with such resources, unless its credentials are temporary.
        if not (self.is_unguarded and caller.is_root) or caller.access_key_id.startswith(SESSION_KEY_PREFIX):
            authorise_on(
                self.subject(caller), action, resource, self._context(caller, action, request, None, of_resource)
            )

    def check_guardrail(self, caller: Caller, action: str) -> None:
        """Raises AccessDeniedException if the guardrail denies an action that needs no permission."""
        if self.guardrail() is not None:
            subject = self.subject(caller)
            request = subject.request(action, "*", caller.account, self._context(caller, action, None, None))
            if (decision := subject.guardrail_denial(request)) is not None:
                raise denial(request, decision)

    def check_command(self, caller: Caller, action: str, key: CachedKey | None, body: Body) -> None:
        """Raises the error that `apply` would raise in this node's state, for a command that no grant can allow.

        This only avoids slow work for unauthorised callers. `apply` makes the real decision.
        """
        subject = self.subject(caller)
        of_key = NO_VALUES if key is None else key.values
        context = context_of(partial(self.sender, caller), of_request=values_of_command(body), of_key=of_key)
        if key is None:
            for needed in (action, *further_actions(body, self._node.region_record.version)):
                authorise_on(subject, needed, "*", context)
        else:
            authorise_on_key(
                subject, action, key.record, arn=key.arn, policy=key.policy, context=context, grant=lambda: ""
            )

    def check_credential(self, access_key: AccessKeyRecord) -> None:
        """Raises UnrecognizedClientException if the access key's user or role is deleted, and ExpiredTokenException if
        it belongs to an expired session."""
        if access_key.identity:
            self.identity(access_key)
        if access_key.expires or access_key.valid_until:
            check_end(access_key, self._now())
        if len(self._expiries) >= CALLERS_MAX:
            self._expiries.clear()
        self._expiries[access_key.access_key_id] = access_key.expires or access_key.valid_until

    def is_still_valid(self, access_key_id: str) -> bool:
        """Whether the access key has passed `check_credential` in the current state, and hasn't expired since."""
        expires = self._expiries.get(access_key_id)
        return expires is not None and (not expires or self._now() < expires)

    def identity(self, caller: Caller | AccessKeyRecord) -> CachedIdentity:
        """Returns the caller's user or role. Raises UnrecognizedClientException if it has been deleted."""
        identity = self._find_identity(caller.identity)
        if identity is None:
            raise UnrecognizedClientException(GONE_TEXT)
        return identity

    def _find_identity(self, unique_id: str) -> CachedIdentity | None:
        node = self._node
        kept: CachedIdentity | None = node.cache.get((_IDENTITIES, unique_id.encode()))
        return kept or cache_identity(node.view, node.cache, unique_id)

    def session(self, caller: Caller) -> RoleSession | None:
        """Returns the details of the caller's session for audit records, or None if its access key isn't temporary."""
        known = self._sessions.get(caller.access_key_id) or self._load_session(caller)
        return None if known is None else known.recorded

    def _load_session(self, caller: Caller) -> _Session | None:
        if not caller.identity.startswith(_ROLE) and not caller.access_key_id.startswith(SESSION_KEY_PREFIX):
            return None
        view, role = self._node.view, ""
        record = load_access_key(view, caller.access_key_id)
        if record is None or not record.expires:
            return None
        if is_role_session(record):
            identity = self._find_identity(record.identity)
            if identity is None:
                return None
            role = principal_for(identity.record, self._node.region_record.partition, record.principal).identity_arn
        issuer = "" if record.web_identity is None else record.web_identity.issuer
        terms_row = Table.SESSION_TERMS, session_terms_row(record.account, record.access_key_id)
        if len(self._sessions) >= SESSIONS_MAX:
            self._sessions.clear()
        # If damage hides the row, `_terms` must reject the session, not give it all of its role's permissions
        # (security.md, 5). Sessions from before region version 5 don't record whether they have one.
        has_terms = record.has_terms or view.get(*terms_row) is not None
        origin = earlier_callers(view, self._node.region_record, record)
        known = _Session(RoleSession(role, record.created, issuer, origin), terms_row if has_terms else None)
        self._sessions[caller.access_key_id] = known
        return known

    def _terms(self, caller: Caller) -> CachedTerms | None:
        """Returns the policies and tags of the caller's role session, or None if it has neither.

        Raises UnrecognizedClientException if the session has been deleted, since its limits are then unknown.
        """
        known = self._sessions.get(caller.access_key_id)
        if known is None:
            if not caller.identity.startswith(_ROLE):
                return None
            known = self._load_session(caller)
        if known is not None:
            if known.terms_row is None:
                return None
            node = self._node
            terms: CachedTerms | None = node.cache.get(known.terms_row)
            terms = terms or cache_terms(node.view, node.cache, caller.account, caller.access_key_id)
            if terms is not None:
                return terms
        raise UnrecognizedClientException(GONE_TEXT)

    def subject(self, caller: Caller) -> Subject:
        """Returns the caller with its compiled policies and the guardrail. Raises NotCompiledYet."""
        if caller.scope == Scope.AUDIT:
            return Subject(self._principal(caller, None), SERVING, is_auditor=True)
        return self._own_subject(caller).under(self.guardrail())

    def _own_subject(self, caller: Caller) -> Subject:
        has_session_token = not caller.identity.startswith(_ROLE) and self.session(caller) is not None
        if not caller.identity:
            return Subject(self._principal(caller, None), has_session_token=has_session_token, budget=SERVING)
        identity, terms = self.identity(caller), self._terms(caller)
        return compile_subject(
            self._principal(caller, identity),
            identity.policies,
            NO_SESSION_POLICIES if terms is None else terms.policies,
            has_session_token=has_session_token,
            budget=SERVING,
        )

    def _principal(self, caller: Caller, identity: CachedIdentity | None) -> Principal:
        at = _ROOT if identity is None else identity.number, caller.principal  # A user can be renamed.
        known = self._principals.get(at)
        if known is None:
            partition = self._node.region_record.partition
            if identity is None:
                known = root(caller.account, partition)
            else:
                known = principal_for(identity.record, partition, caller.principal)
            if len(self._principals) >= PRINCIPALS_MAX:
                self._principals.clear()
            self._principals[at] = known
        return known

    def _values(self, caller: Caller, action: str, request: Any, key: CachedKey | None) -> Values:
        values = values_of_request(action, request)
        if key is not None and isinstance(request, ReEncryptRequest):
            is_same = self.other_key(caller, action, request) == key.record.key_id
            values["kms:ReEncryptOnSameKey", ""] = ("true" if is_same else "false",)
        return values

    def other_key(self, caller: Caller, action: str, request: ReEncryptRequest) -> KeyId | None:
        """Returns the id of ReEncrypt's other key. A dry run may name the source key without giving a ciphertext."""
        name: str | None = request.destination_key_id
        if action == "kms:ReEncryptTo":
            name = request.source_key_id
            if request.source_encryption_algorithm in (None, SYMMETRIC_DEFAULT):
                with suppress(BlobMalformed):
                    return parse_blob(request.ciphertext_blob or b"").key_id
        return None if name is None else self._node.key_id_of(name, caller, action=action)

    def sender(self, caller: Caller) -> Sender:
        session = self.session(caller)
        return Sender(
            self._node.region, self._now(), caller, None if session is None else session.begun, self._node.view
        )

    def _context(
        self, caller: Caller, action: str, request: Any, key: CachedKey | None, of_resource: Values = NO_VALUES
    ) -> Context:
        return context_of(
            partial(self.sender, caller),
            of_request=self._values(caller, action, request, key),
            of_key=of_resource if key is None else key.values,
        )


def _noting(context: Context, asked: set[tuple[str, str]]) -> Context:
    """Wraps the function that looks up condition values, so that every condition key that it is asked for is added to
    `asked`."""

    def noting(name: str, part: str) -> tuple[str, ...]:
        if name != SUSPENSION:  # Every decision asks for it, and its change drops them all.
            asked.add((name, part))
        return context(name, part)

    return noting
