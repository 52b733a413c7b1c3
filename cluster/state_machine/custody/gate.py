"""The gate that every command passes if it affects custody: `authorise` before its handler, and `record` after it.

Under a quorum, a command's first attempt opens an approval request and is rejected. The officers sign that request,
SubmitApprovals marks it as approved, and the command's next attempt uses it up.
"""

import json
import re
from dataclasses import dataclass
from hashlib import sha256
from typing import Final

from keycluster.cluster import features
from keycluster.cluster.authorisation.scopes import check_may_request
from keycluster.cluster.crypto.approvals import request_id, shortfall
from keycluster.cluster.schema.accounts.guardrail import SetGuardrail
from keycluster.cluster.schema.accounts.lifecycle import CreateAccount
from keycluster.cluster.schema.accounts.records import account_named
from keycluster.cluster.schema.commands import Command
from keycluster.cluster.schema.iam.people import person_behind
from keycluster.cluster.schema.operation import Scope
from keycluster.cluster.schema.operations import COMMANDS
from keycluster.cluster.schema.records import Table, load, store
from keycluster.cluster.schema.region.access_keys import CreateAccessKey, CreateScopedAccessKey, RecoverAccessKey
from keycluster.cluster.schema.region.custody import (
    CHANGES_MAX,
    REQUESTS_MAX,
    ApprovalRequestRecord,
    CustodyChangeRecord,
    CustodyHistory,
    SetQuorum,
    load_quorum,
    load_requests,
    summary_of,
)
from keycluster.cluster.schema.replay.revocations import ReplayRevocation
from keycluster.cluster.state_machine.custody.descriptions import LOSSES_HEADING, describe, in_version_6, losses_of
from keycluster.cluster.state_machine.region.custody import check_new_quorum, moment_of
from keycluster.cluster.state_machine.transition import Transition
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.approvals import (
    DESCRIPTION_CHARACTERS_MAX,
    NONCE_BYTES,
    ApprovalRequest,
    Challenge,
    Quorum,
)
from keycluster.cluster.wire.errors import AccessDeniedException, ApprovalRequiredException, ValidationException

_NONCE_LABEL: Final = "keycluster/approval-nonce/1"


@dataclass(frozen=True, slots=True)
class Permit:
    """The permission to execute one command that affects custody."""

    description: str
    request_row: bytes | None = None
    """The row of its approval request, if it needs one."""
    approved_by: tuple[str, ...] = ()


def authorise(transition: Transition, command: Command) -> Permit | None:
    """Returns None if the command doesn't affect custody. Raises KmsError if it may not run.

    With ApprovalRequiredException it has stored a request, so call it outside the handler's savepoint.
    """
    body, access_key = command.body, transition.access_key
    if not COMMANDS[type(body)].custody or body.only_revokes or transition.version < features.CUSTODY.since:
        return None
    if isinstance(body, CreateAccount) and _is_routine(transition, body):
        return None
    if access_key is not None and access_key.scope:  # C1: a daily key may call UpdateRegionLink, but only to revoke.
        if isinstance(body, ReplayRevocation):  # It needs no approval (C7).
            raise AccessDeniedException("Only an access key with the scope all can replay revocations")
        check_may_request(transition.state, access_key.scope)
    description = describe(body, transition.state)
    quorums = _quorums_for(transition, command)
    if not quorums:
        return Permit(description)
    # C4: another access key, or a call with other parameters, gets a request of its own.
    statement = f"{_requester(transition)} asks to {description}"
    row, request = _request_for(
        transition, statement, losses_of(body, transition.version), command.params_hash, quorums
    )
    if not request.approved_by:
        raise ApprovalRequiredException(
            f"This needs approval by {shortfall(quorums, ())}: request {request_id(request.request)}"
        )
    return Permit(description, row, request.approved_by)


def _requester(transition: Transition) -> str:
    """Rule O4. Requests are found by this text, so it has the login, which outlasts a renewal, and not only a name."""
    session = transition.access_key
    if session is None or session.login is None or session.web_identity is None:
        return f"access key {transition.caller.access_key_id}"
    login, token = session.login, session.web_identity
    subject = json.dumps(token.values("sub")[0])
    return f"{login.name} (subject {subject} of {token.issuer}, binding {login.binding}, login {login.id})"


def _is_routine(transition: Transition, body: CreateAccount) -> bool:
    """Account rule A2: the officers approved this when they approved the access key. A repetition changes nothing.

    A chosen id isn't routine, because policies may already name it.
    """
    is_delegated = transition.access_key is not None and transition.access_key.scope == Scope.ACCOUNTS
    return (is_delegated and not body.is_chosen) or account_named(transition.state, body.name) is not None


def record(transition: Transition, command: Command, permit: Permit) -> None:
    """Uses up the approval of a command that has succeeded, and adds the command to the region's custody changes."""
    state, body, caller = transition.state, command.body, command.caller
    if permit.request_row is not None:  # C5: otherwise one approved join token would admit any number of nodes.
        state.delete(Table.APPROVAL_REQUESTS, permit.request_row)
    summary = summary_of(permit.description)
    if isinstance(body, SetGuardrail):
        summary = re.sub(r"\n +", " ", summary)
    if isinstance(body, CreateAccessKey | CreateScopedAccessKey | RecoverAccessKey):
        summary += f": {body.access_key.access_key_id}"
    if isinstance(body, CreateAccount):
        summary += f": {body.account}"
    who, session = transition.caller_name, transition.access_key
    if session is not None and session.login is not None:  # Rule O5. Two people can have the same name.
        who += f" ({person_behind(session)})"
    who += "" if caller.is_region else f" from {caller.source}"
    row = COMMANDS[type(body)].event.encode()
    history = load(state, Table.CUSTODY_CHANGES, row, CustodyHistory) or CustodyHistory()
    changes = (CustodyChangeRecord(moment_of(transition), summary, who, permit.approved_by), *history.changes)
    displaced = changes[CHANGES_MAX].moment if len(changes) > CHANGES_MAX else None
    store(state, Table.CUSTODY_CHANGES, row, CustodyHistory(changes[:CHANGES_MAX], displaced))


def _quorums_for(transition: Transition, command: Command) -> tuple[Quorum, ...]:
    """Returns the quorums that must approve a custody command."""
    body = command.body
    # C7: a quorum binds nobody who has a node's disk and seal, or the recovery key. Only their access keys work before
    # a restore is confirmed, and only until then can revocations be replayed.
    if command.caller.is_region or isinstance(body, ReplayRevocation):
        return ()
    quorums = [load_quorum(transition.state)]
    if isinstance(body, SetQuorum):  # C2: with a wrong public key in the new quorum, nobody could approve again.
        check_new_quorum(body.quorum)
        quorums.append(body.quorum)
    return tuple(quorum for quorum in quorums if quorum.threshold)


def _request_for(
    transition: Transition, statement: str, losses: str, params_hash: bytes, quorums: tuple[Quorum, ...]
) -> tuple[bytes, ApprovalRequestRecord]:
    """Finds or opens the approval request for a command. Returns it with the key of its row.

    A request may have other `losses`: they change with any tenant's keys, so an approval could never be used.
    """
    state, region, now = transition.state, transition.region, moment_of(transition)
    requests = load_requests(state)
    for row, request in requests.items():
        described = request.description.partition(LOSSES_HEADING)[0] if losses else request.description
        is_same = request.params_hash == params_hash and described in (statement, in_version_6(statement))
        if is_same and request.is_open(now):
            return row, request
    statement += losses
    if len(statement) > DESCRIPTION_CHARACTERS_MAX:  # C3: a shortened description could hide a part of the command.
        raise ValidationException(f"The command's description exceeds {DESCRIPTION_CHARACTERS_MAX:,} characters")
    for age, (row, request) in enumerate(reversed(requests.items()), start=1):
        if age >= REQUESTS_MAX or not request.is_open(now):
            state.delete(Table.APPROVAL_REQUESTS, row)
    # C5: a restored region uses log indexes again, so with the index alone an old signature could fit a new request.
    nonce = sha256(f"{_NONCE_LABEL} {now.time} {now.running_ns} {transition.index}".encode()).digest()[:NONCE_BYTES]
    challenge = Challenge(region.region_id, nonce, statement, now.time // SECOND + quorums[0].valid_s, quorums)
    request = ApprovalRequestRecord(ApprovalRequest(f"region {region.region}", (challenge,)), params_hash, now)
    row = transition.index.to_bytes(8, "big")
    store(state, Table.APPROVAL_REQUESTS, row, request)
    return row, request
