"""Repeats the removal of bindings and the revocation of people after a restore (rule O6 in decisions/operators.md).

The restore itself has ended all sessions and revoked all join tokens.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema.iam.people import load_person, person_id
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.operators import BindingRecord, load_bindings, terms_text
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.schema.replay.revocations import ReplayRevocation, Revocation
from keycluster.cluster.state_machine.region.operators import (
    TEXT_CHARACTERS_MAX,
    put_binding,
    remove_binding,
    store_revocation,
)
from keycluster.cluster.state_machine.replay.iam import Change
from keycluster.cluster.state_machine.transition import check_field


def _restored_binding(state: StateReader, region: RegionRecord, name: str) -> BindingRecord | None:
    """A binding that an operator has created since the restore only shares its name with the one in the record."""
    binding = load_bindings(state).get(name)
    return None if binding is None or binding.created > region.held_before else binding


def _unbind(state: StateReader, region: RegionRecord, body: ReplayRevocation) -> Change | None:
    if _restored_binding(state, region, body.target) is None:
        return None
    return Change(None, partial(remove_binding, name=body.target))


def _narrow_binding(state: StateReader, region: RegionRecord, body: ReplayRevocation) -> Change | None:
    """The name was bound again. The backup's binding stays only if it gives the same scope to the same people.

    With the scope `accounts`, it keeps the smaller of the two allowances. Accounts that it created after the backup
    don't count, because they are lost too.
    """
    binding = _restored_binding(state, region, body.target)
    if binding is None or terms_text(*binding.terms) != body.value:
        return _unbind(state, region, body)
    if binding.accounts_left <= body.time:
        return None
    narrowed = replace(binding, accounts_left=body.time)
    return Change(None, partial(put_binding, binding=narrowed), (binding.account,))


def _revoke_person(state: StateReader, _region: RegionRecord, body: ReplayRevocation) -> Change | None:
    """The backup may lack the issuer. The person is revoked anyway, because an operator will register it again."""
    check_field(all(1 <= len(text) <= TEXT_CHARACTERS_MAX for text in (body.target, body.name)), "person")
    known = load_person(state, person_id(body.target, body.name))
    if known is not None and known.revoked:
        return None
    return Change(None, partial(store_revocation, issuer=body.target, subject=body.name))


OPERATOR_FINDERS: Final[dict[Revocation, Callable[[StateReader, RegionRecord, ReplayRevocation], Change | None]]] = {
    Revocation.UNBIND_OPERATOR: _unbind,
    Revocation.NARROW_BINDING: _narrow_binding,
    Revocation.REVOKE_PERSON: _revoke_person,
}
