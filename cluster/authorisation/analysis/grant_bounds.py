"""Looks up the grants that bound a principal's access to a key, so that the analysis needn't read the state."""

import json
from collections.abc import Callable, Iterable, Mapping
from functools import cache, partial
from typing import Final, NamedTuple

from keycluster.cluster.authorisation.grants import GrantQuery, allowing_grant, grantee_in, grantee_names, use
from keycluster.cluster.policies import Principal
from keycluster.cluster.schema.keys.grants import CREATE_GRANT, load_grant, load_grantee
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.types import KeyId
from keycluster.cluster.wire.access import AccessCondition

LOOKUP_STEPS: Final = 40_000
FORM_STEPS: Final = 4_000


class GrantBounds(NamedTuple):
    """A principal's grants for one action."""

    surely: str = ""
    """The id of a grant that allows every request, if there is one."""
    possibly: str = ""
    """The id of a grant that allows some requests, if there is one."""
    constraint: AccessCondition | None = None
    """The condition of `possibly`, unless a grant allows every request."""
    has_more: bool = False
    """Whether several grants have the action."""
    steps: int = 0
    """The cost of the lookup."""


NO_GRANTS: Final = GrantBounds()


def load_grant_bounds(
    state: StateReader, key_id: KeyId, principal: Principal, actions: Iterable[str], context: Mapping[str, str] | None
) -> dict[str, GrantBounds]:
    """Returns the bounds of the actions that a grant has. `context` is the encryption context, or None if unknown."""
    records = (load_grantee(state, key_id, name) for name in grantee_names(principal))
    forms = [form for record in records if record is not None for form in record.forms]
    if not forms:
        return {}
    find, found = partial(allowing_grant, cache(partial(grantee_in, state)), key_id, principal), {}
    for action in actions:
        wanted = CREATE_GRANT if action == "kms:CreateGrant" else use(action).operations
        if grants := sum(form.grants for form in forms if form.operations & wanted):
            surely, possibly = _grant_ids(find, action, context)
            constraint = None if surely == possibly else _constraint(state, key_id, action, possibly, grants - 1)
            steps = LOOKUP_STEPS + FORM_STEPS * len(forms)
            found[action] = GrantBounds(surely, possibly, constraint, grants > 1, steps)
    return found


def _grant_ids(find: Callable[[GrantQuery], str], action: str, context: Mapping[str, str] | None) -> tuple[str, str]:
    if action == "kms:CreateGrant":  # A grantee can only pass on its grant's operations.
        return "", find(GrantQuery(CREATE_GRANT, None, exact=True))
    wanted = use(action, context)
    if wanted.context is None or context is not None:
        return (found := find(wanted)), found
    surely = find(GrantQuery(wanted.operations, (), exact=False))
    return surely, surely or find(GrantQuery(wanted.operations, None, exact=True))


def _constraint(state: StateReader, key_id: KeyId, action: str, grant_id: str, others: int) -> AccessCondition:
    grant = load_grant(state, key_id, bytes.fromhex(grant_id))
    parts = ["the new grant has only this grant's operations"] if action == "kms:CreateGrant" else []
    if grant is not None and (grant.constraints.context or grant.constraints.exact):
        pairs = json.dumps(dict(grant.constraints.context), ensure_ascii=False)
        parts.append(f"the encryption context {'is' if grant.constraints.exact else 'includes'} {pairs}")
    return AccessCondition(effect="Allow", text=" and ".join(parts), grant_id=grant_id, other_grants=others)
