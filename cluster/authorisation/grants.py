"""Finds a grant that allows a request. Used by the node that receives the request, and again by `apply`.

    wanted = use("kms:Decrypt", encryption_context)
    grant = partial(allowing_grant, partial(grantee_in, state), key_id, principal, wanted)
    decision = decide(request, meter, resource_policy=key_policy, identity_policies=policies, grant=grant)

Request servers use the cache `GrantCache` instead of `grantee_in`.

For CreateGrant, `given_by` replaces `use`: a principal whose permission to create grants comes only from a grant may
delegate only that grant's operations, under a constraint that is at least as strict.

A request reads one row for each of its principal's identities, and no other grantee's rows (`schema/keys/grants.py`).
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from operator import itemgetter
from typing import Final

from keycluster.cluster.policies import Principal, fold
from keycluster.cluster.policies.principal_element import InvalidPrincipal, read_named
from keycluster.cluster.schema.iam.identities import IdentityKind, unique_id_of
from keycluster.cluster.schema.iam.services import is_aws_linked_role
from keycluster.cluster.schema.keys.grants import (
    CONTEXT_CHARACTERS_MAX,
    CREATE_GRANT,
    IN_CONTEXT,
    OPERATIONS,
    CreateGrant,
    GranteeRecord,
    GrantForm,
    GrantPrincipal,
    grant_id_in,
    grantee_row,
    load_grantee,
    operation_set,
    service_identity,
    values_digest,
)
from keycluster.cluster.schema.records import StateReader, Table
from keycluster.cluster.types import AccountId, KeyId
from keycluster.cluster.wire.errors import InvalidArnException

_ACTIONS: Final = {f"kms:{name}": 1 << place for place, name in enumerate(OPERATIONS) if name != "CreateGrant"}


class GrantQuery:
    """The operations and encryption context that a grant would have to allow for a request."""

    __slots__ = ("_by_name", "context", "exact", "operations")

    def __init__(self, operations: int, context: Iterable[tuple[str, str]] | None, *, exact: bool) -> None:
        """`context` has the pairs of the encryption context, or is None if context constraints don't apply.

        `exact` is false if further pairs are possible, as for a new grant with a subset constraint.
        """
        self.operations = operations
        self.exact = exact
        self.context = context
        self._by_name: dict[str, list[str]] | None = None  # Few grants have a constraint, so it is built on demand.

    def values_for(self, form: GrantForm) -> tuple[str, ...] | None:
        """Returns the constraint values that a grant needs to match this query, or None if no values can match.

        `form` has the grant's operations and the names in its constraint. Two names that differ only in case are
        separate pairs. A constraint on one of them doesn't match both.
        """
        if self._by_name is None:
            self._by_name = {}
            for name, value in self.context or ():
                self._by_name.setdefault(fold(name), []).append(value)
        names = dict.fromkeys(form.names)
        if form.exact and not (self.exact and len(self._by_name) == len(names)):
            return None
        values: list[str] = []
        for name in names:
            found = self._by_name.get(name, ())
            if len(found) != form.names.count(name):
                return None
            values += sorted(found)
        return tuple(values) if sum(map(len, values)) <= CONTEXT_CHARACTERS_MAX else None


def use(action: str, encryption_context: Mapping[str, str] | None = None) -> GrantQuery:
    """Returns the grant requirements of a request that uses or describes a key, such as `kms:Encrypt`.

    For actions that no grant allows, such as `kms:DisableKey`, nothing matches. For `kms:CreateGrant`, use `give`.
    """
    operation = _ACTIONS.get(action, 0)
    return GrantQuery(operation, (encryption_context or {}).items() if operation & IN_CONTEXT else None, exact=True)


def give(operations: int, context: Iterable[tuple[str, str]], *, exact: bool) -> GrantQuery:
    """Returns the grant requirements of a CreateGrant: that operation, and all operations of the new grant.

    `context` and `exact` are the new grant's constraint (`GrantConstraints`).
    """
    return GrantQuery(operations | CREATE_GRANT, context, exact=exact)


def given_by(body: CreateGrant) -> GrantQuery:
    """Returns the grant requirements of a CreateGrant command that has passed `check_new_grant`."""
    context = body.encryption_context_equals or body.encryption_context_subset or ()
    return give(operation_set(body.operations), context, exact=body.encryption_context_equals is not None)


class Grantee:
    """The grants that one principal has on one key. Valid until the grantee's row, which counts them, changes."""

    __slots__ = ("_forms", "_row", "_state", "has_constraints")

    def __init__(self, state: StateReader, row: bytes, record: GranteeRecord) -> None:
        self._state = state
        self._row = row
        # Forms without a constraint come first, because they are the cheapest to check.
        self._forms = sorted(((_is_limited(form), form, form.digest) for form in record.forms), key=itemgetter(0))
        self.has_constraints = any(map(_is_limited, record.forms))
        """Whether the result can depend on a request's encryption context."""

    def find(self, wanted: GrantQuery) -> str:
        """Returns the id of a grant that allows `wanted`, or "" if there is none."""
        return next(self.find_all(wanted, per_form=1), "")

    def find_all(self, wanted: GrantQuery, *, per_form: int) -> Iterator[str]:
        """Yields the ids of grants that allow `wanted`, at most `per_form` of each `GrantForm`."""
        for is_limited, form, digest in self._forms:
            if not wanted.operations or wanted.operations & ~form.operations:
                continue
            found_by = digest
            if is_limited and wanted.context is not None:
                values = wanted.values_for(form)
                if values is None:
                    continue
                found_by += values_digest(values)
            for row, _ in self._state.scan(Table.GRANTEE_GRANTS, prefix=self._row + found_by, limit=per_form):
                yield grant_id_in(row).hex()


def _is_limited(form: GrantForm) -> bool:
    """Whether the grants that `form` describes have an encryption context constraint."""
    return form.exact or bool(form.names)


Grantees = Callable[[KeyId, str], Grantee | None]
"""Looks up a principal's grants on a key by `GrantPrincipal.identity`; for example `grantee_in` bound to a state."""


def grantee_in(state: StateReader, key_id: KeyId, identity: str) -> Grantee | None:
    record = load_grantee(state, key_id, identity)
    return None if record is None else Grantee(state, grantee_row(key_id, identity), record)


def grantee_names(principal: Principal) -> tuple[str, ...]:
    """Returns the values of `GrantPrincipal.identity` under which grants can apply to the principal."""
    names = principal.itself[1:]
    return (*names, service_identity(principal.account, principal.service)) if principal.service else names


def allowing_grant(grantees: Grantees, key_id: KeyId, principal: Principal, wanted: GrantQuery) -> str:
    """Returns the id of the principal's grant on the key that satisfies `wanted`, or "" if there is none.

    A role's grants apply to all its sessions. An account's grants apply to its root.
    """
    for identity in grantee_names(principal):
        grantee = grantees(key_id, identity)
        if grantee is not None and (grant_id := grantee.find(wanted)):
            return grant_id
    return ""


def allowing_grants(
    state: StateReader, key_id: KeyId, principal: Principal, wanted: GrantQuery, *, per_form: int
) -> Iterator[str]:
    """Like `allowing_grant`, but also yields further ones."""
    for identity in grantee_names(principal):
        if (grantee := grantee_in(state, key_id, identity)) is not None:
            yield from grantee.find_all(wanted, per_form=per_form)


class UnknownPrincipal(InvalidArnException):
    """A well-formed ARN names a user or role that doesn't exist."""


def principal_named(state: StateReader, arn: str, partition: str) -> GrantPrincipal:
    """Resolves an ARN to an existing account, user, role or role session. Raises InvalidArnException."""
    try:
        named = read_named({"AWS": (arn,)}, trust=False)
    except InvalidPrincipal:
        named = None
    if named is None or not arn.startswith(f"arn:{partition}:"):
        raise InvalidArnException(f"ARN is not valid: {arn}")
    for account in named.accounts:
        return GrantPrincipal(arn, account)
    (identity,) = named.identities
    kind = IdentityKind.ROLE if identity.is_role else IdentityKind.USER
    unique_id = unique_id_of(state, AccountId(identity.account), identity.name, identity.path, kind)
    if unique_id is None and is_aws_linked_role(state, identity):
        return GrantPrincipal(arn, arn)  # No caller has an ARN as its identity.
    if unique_id is None:
        raise UnknownPrincipal(f"ARN does not refer to a valid principal: {arn}")
    return GrantPrincipal(arn, f"{unique_id}:{identity.session}" if identity.session else unique_id)
