"""Stores a new theft, which a stolen node's removal, DeclareTheft and a replay all declare."""

from msgspec.structs import replace

from keycluster.cluster.schema.records import StateWriter, Table, store
from keycluster.cluster.schema.region.clock import applied_time
from keycluster.cluster.schema.thefts.records import PERMIT_ROW, THEFT_ROW, TheftRecord, load_theft
from keycluster.cluster.state_machine.transition import Transition


def declare(transition: Transition, node: str = "") -> TheftRecord:
    earlier = load_theft(transition.state)
    theft = TheftRecord(1 if earlier is None else earlier.number + 1, transition.now, transition.caller_name, node)
    put_theft(transition.state, theft)
    transition.state.delete(Table.THEFTS, PERMIT_ROW)  # The officers approved it for what was exposed until then.
    return theft


def note_lock_out(state: StateWriter, number: int) -> None:
    """Also voids the containment and the acceptances, because the credentials that made them are ended.

    Rule T10. Otherwise the thief locks out first, accepts every key and confirms the review, and all of that stays.
    """
    if (theft := load_theft(state)) is not None:
        kept = theft.number, theft.declared, theft.declared_by, theft.node, theft.shut_out
        put_theft(state, TheftRecord(*kept, number, applied_time(state)))


def note_shut_out(state: StateWriter) -> None:
    if (theft := load_theft(state)) is not None:
        put_theft(state, replace(theft, shut_out=applied_time(state)))


def put_theft(state: StateWriter, theft: TheftRecord) -> None:
    store(state, Table.THEFTS, THEFT_ROW, theft)
