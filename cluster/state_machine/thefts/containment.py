"""Applies the commands that declare and contain a theft, that lock its thief out, and that accept what it has left."""

from hashlib import sha256
from itertools import product
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.authorisation.scopes import check_may_request
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord, access_key_row
from keycluster.cluster.schema.multi_region.links import load_links
from keycluster.cluster.schema.records import ONLY_ROW, SCAN_ROWS, StateReader, Table, delete_rows, store
from keycluster.cluster.schema.region.access_keys import load_operator_keys
from keycluster.cluster.schema.region.members import MemberState, load_members
from keycluster.cluster.schema.region.rotation import Renewal, change_rotation, load_rotation
from keycluster.cluster.schema.thefts.containment import AcceptTheftItems, ContainTheft, DeclareTheft, LockOut
from keycluster.cluster.schema.thefts.records import TheftRecord, load_theft
from keycluster.cluster.state_machine.region.access_keys import deactivate
from keycluster.cluster.state_machine.region.custody import end_approvals
from keycluster.cluster.state_machine.region.members import check_may_replace_authorities
from keycluster.cluster.state_machine.thefts.declaration import declare, note_lock_out, put_theft
from keycluster.cluster.state_machine.transition import Handlers, Transition, check_field
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.admin import TheftItemKind
from keycluster.cluster.wire.errors import ConflictException, LimitExceededException


def declare_theft(transition: Transition, body: DeclareTheft) -> admin.DeclareTheftResponse:
    check_may_replace_authorities(transition)
    change_rotation(transition.state, generation_due=True, renewal_due=Renewal.REPLACE)
    delete_rows(transition.state, Table.JOIN_TOKENS)
    return admin.DeclareTheftResponse(number=declare(transition).number)


def declared_theft(state: StateReader) -> TheftRecord:
    """Raises ConflictException if there is none."""
    if (theft := load_theft(state)) is None:
        raise ConflictException("No theft is declared: run `keycluster theft declare` or `node remove --stolen` first")
    return theft


def check_trusted(transition: Transition) -> None:
    """Raises AccessDeniedException unless the caller may request the commands that affect custody."""
    if transition.access_key is not None and transition.access_key.scope:
        check_may_request(transition.state, transition.access_key.scope)


def lock_out(transition: Transition, body: LockOut) -> admin.LockOutResponse:
    """Rule T4. This command could return a new key itself, but a lost response would then leave the region none."""
    check_trusted(transition)
    theft, caller = declared_theft(transition.state), transition.access_key
    spared = [] if caller is None or caller.login is not None else [caller]
    # A date in the future is from before a correction of the region's time.
    if not all(max(theft.declared, theft.shut_out) < key.created <= transition.now for key in spared):
        raise ConflictException(
            "This access key is exposed too. Create a new one with the scope all, and use that for the lock-out"
        )
    return admin.LockOutResponse(is_final=end_credentials(transition, spared))


def end_credentials(transition: Transition, spared: list[AccessKeyRecord]) -> bool:
    """Makes all other credentials invalid (rule T2), and returns whether that counts for the theft (rule T3).

    The rows of roots' and users' keys stay until DeactivateAccessKey, which gives their accounts an audit record.
    """
    state, number = transition.state, transition.region.lock_outs + 1
    operators = sum(key.operator for key in spared)
    transition.region = replace(transition.region, lock_outs=number, locked_out=transition.now, operators=operators)
    store(state, Table.REGION, ONLY_ROW, transition.region)
    for key in spared:
        store(state, Table.ACCESS_KEYS, access_key_row(key.access_key_id), replace(key, lock_outs=number))
    for key in load_operator_keys(state):
        if key.active and key.lock_outs < number:
            transition.concerned.add(key.account)
            deactivate(transition, key)
    delete_rows(state, Table.JOIN_TOKENS)
    end_approvals(state)
    is_final = not stolen_members(state)
    if is_final:
        note_lock_out(state, number)
    return is_final


def stolen_members(state: StateReader) -> list[str]:
    return [one.node for one in load_members(state) if one.is_stolen and one.state is not MemberState.REMOVED]


def obstacles(state: StateReader, theft: TheftRecord) -> list[tuple[TheftItemKind, str, str]]:
    """Returns the steps that the containment waits for, besides the review (rule T6): kind, subject and advice."""
    if theft.contained_index:
        return []
    found, rotation = [], load_rotation(state)
    if stolen := stolen_members(state):
        found.append((TheftItemKind.REGION_KEYS, "", f"`keycluster node remove {stolen[0]} --stolen` must finish"))
    elif rotation.generation_due or rotation.renewal_due is Renewal.REPLACE:
        found.append((TheftItemKind.REGION_KEYS, "", "wait until the domain key and the CAs are replaced"))
    if not theft.lock_out:
        found.append((TheftItemKind.LOCK_OUT, "", "end all credentials with `keycluster theft lock-out`"))
    return found + [
        (TheftItemKind.LINK, name, f"after the lock-out, remove the link to {name} in both regions, and link again")
        for name in (link.region for link in load_links(state) if theft.exposes_secret(link.lock_outs))
    ]


def review_token(state: StateReader, theft: TheftRecord) -> str:
    """Identifies the custody changes so far, so that none can come between a review and its confirmation."""
    changes = b"".join(row for _, row in state.scan(Table.CUSTODY_CHANGES, limit=SCAN_ROWS))
    return sha256(f"{theft.number} {theft.lock_out} ".encode() + changes).hexdigest()[:12]


def contain_theft(transition: Transition, body: ContainTheft) -> None:
    """Repeating it changes nothing, or the keys that were rotated since would count as exposed again."""
    check_trusted(transition)  # Rule T6: a daily binding of the thief's outlasts the lock-out, and skips the review.
    state = transition.state
    theft = declared_theft(state)
    if theft.contained_index:
        return
    if found := obstacles(state, theft):
        raise ConflictException(f"The thief could obtain new key material: {'; '.join(one[2] for one in found)}")
    if body.review != review_token(state, theft):
        raise ConflictException("The review isn't of the latest custody changes: review them again")
    put_theft(state, replace(theft, contained_index=transition.index, contained=transition.now))


def accept_items(transition: Transition, body: AcceptTheftItems) -> None:
    check_trusted(transition)  # Otherwise the thief of a daily key silences `doctor`.
    check_field(body.kinds and set(body.kinds) <= set(TheftItemKind), "list of kinds")
    theft = declared_theft(transition.state)
    if not theft.lock_out:  # Rule T10: the thief accepts all keys, and `theft rotate` then skips them.
        raise ConflictException("No item can be accepted before the lock-out: run `keycluster theft lock-out` first")
    accepted = sorted({*theft.accepted, *product(body.kinds, body.subjects or ("",))})
    if len(accepted) > admin.ACCEPTANCES_MAX:
        raise LimitExceededException(
            f"A theft has at most {admin.ACCEPTANCES_MAX:,} acceptances: accept whole accounts or kinds"
        )
    put_theft(transition.state, replace(theft, accepted=tuple(accepted)))


HANDLERS: Final[Handlers] = {
    DeclareTheft: declare_theft,
    LockOut: lock_out,
    ContainTheft: contain_theft,
    AcceptTheftItems: accept_items,
}
