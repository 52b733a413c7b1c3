"""The handlers of `GetKeyAccess` and `PreviewKeyPolicy`: who can use a key now, and who could under another policy.

Both show the account's users and roles and parts of their policies. So only an identity policy can allow them, and a
key policy can't: otherwise everybody who may create a key could list the account's identities. They also show the key's
policy and grants, so the caller needs `kms:GetKeyPolicy` and `kms:ListGrants` on the key too.

A page ends when it has used `PAGE_STEPS`, if need be between two actions of a principal. The scheduler charges that
time to the caller's account (`node/api/cpu_debts.py`).
"""

from collections.abc import Callable, Iterable
from functools import partial
from hashlib import sha256
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.authorisation.analysis.bounds import (
    KeyAnalysis,
    KnownRequest,
    PrincipalAnalysis,
    Work,
    actions_on,
)
from keycluster.cluster.authorisation.analysis.candidates import Candidate, Candidates, named_in
from keycluster.cluster.authorisation.policy import POLICIES_SINCE, check_policy, policy_for_handler
from keycluster.cluster.authorisation.policy_problems import located, unsupported_character, warnings_of
from keycluster.cluster.authorisation.principals import subject_of
from keycluster.cluster.authorisation.request_context import (
    CONTEXT_NAMES,
    CONTEXT_PAIR,
    FACTS_OF_TIME,
    Sender,
    context_of,
    named_values,
    session_begin,
    values_of_command,
    values_of_key,
)
from keycluster.cluster.authorisation.resolve import key_arn
from keycluster.cluster.authorisation.sharing import accounts_allowed
from keycluster.cluster.authorisation.simulated_conditions import Conditions
from keycluster.cluster.authorisation.stored_policies import NotCompiledYet
from keycluster.cluster.crypto.encryption_context import ContextInvalid, canonical_context
from keycluster.cluster.policies import Document, Policy, PolicyKind, compile_policy, read_policy
from keycluster.cluster.policies.budget import SERVING
from keycluster.cluster.policies.document import check_ordinary_cost
from keycluster.cluster.schema.commands import PutKeyPolicy
from keycluster.cluster.schema.operations import OPERATIONS, Service
from keycluster.cluster.schema.records import KeyRecord, RegionRecord, load_access_key
from keycluster.cluster.state_machine.apply_identities import identities_behind
from keycluster.cluster.wire import access
from keycluster.cluster.wire.errors import (
    AccessDeniedException,
    InvalidMarkerException,
    KmsError,
    KMSInternalException,
    ValidationException,
)
from keycluster.node.operations.framework.invocation import Invocation
from keycluster.node.operations.framework.slow import Cost, in_thread
from keycluster.node.operations.handlers.pagination import Listing, give, take

PAGE_STEPS: Final = 10_000_000
"""The work after which a page ends: 10 to 25 ms. It also keeps a response far below the size of a frame."""
ENTRY_STEPS: Final = 20_000
PRINCIPAL_STEPS: Final = 40_000
CHARACTER_STEPS: Final = 50
"""The cost of one character in the response."""
_KMS_ACTIONS: Final = {
    action
    for one in OPERATIONS.values()
    if one.service is Service.KMS
    for action in (one.action, one.destination_action)
}
_DELETED: Final = access.AccessDecision(access=access.DENIED, reason="the principal has been deleted")

_Cell = tuple[access.AccessDecision, access.AccessDecision | None]
"""The fields `decision` and `previous` of an `ActionAccess`."""
_Row = Callable[[str], _Cell | None]
"""Returns one principal's entry for an action, or None if it isn't listed."""


def get_key_access(call: Invocation, request: access.GetKeyAccessRequest) -> access.GetKeyAccessResponse:
    key = _authorised_key(call, request.key_id)
    actions = actions_on(key)
    for name in request.action_names or ():
        if name not in actions:
            raise ValidationException(f"{name} doesn't apply to this key. Its actions are {', '.join(actions)}")
    actions = tuple(dict.fromkeys(request.action_names or actions))
    pages = _Pages(call, key)
    (analysis,) = pages.analyses

    def row(candidate: Candidate) -> _Row:
        of_principal = PrincipalAnalysis(analysis, candidate)

        def cell(action: str) -> _Cell | None:
            decision = of_principal.decision(action)
            return (decision, None) if request.include_denied or decision.access != access.DENIED else None

        return cell

    principals, marker = pages.page(row, actions, request.principal_filter, request.marker)
    return access.GetKeyAccessResponse(key_arn=analysis.arn, actions=actions, principals=principals, next_marker=marker)


def preview_key_policy(call: Invocation, request: access.PreviewKeyPolicyRequest) -> access.PreviewKeyPolicyResponse:
    key, region, text = _authorised_key(call, request.key_id), call.node.region_record, request.policy
    response = access.PreviewKeyPolicyResponse(key_arn=key_arn(region, key.account, key.key_id))
    read = in_thread(call, "policy", Cost.ANALYSIS, partial(_read_proposal, text, key, region))
    if isinstance(read, access.PolicyProblem):
        return replace(response, error=read)
    document, warnings = read
    try:
        names = identities_behind(call.node.view, document)
    except KmsError as error:
        return replace(response, error=in_thread(call, error.explained, Cost.ANALYSIS, partial(located, text, error)))
    proposed = replace(key, policy=text, policy_names=names, shared_with=accounts_allowed(document, key.account))
    pages = _Pages(call, key, (proposed, compile_policy(document, dict(names))))
    old, new = pages.analyses
    if request.calls is not None:
        return replace(response, calls=pages.calls(request.calls), locks_out_caller=_locks_out(call, new))

    def row(candidate: Candidate) -> _Row:
        before = PrincipalAnalysis(old, candidate)
        after = before.under(new)

        def cell(action: str) -> _Cell | None:
            was, will = before.decision(action), after.decision(action)
            if was.access == will.access:
                is_same = was.access != access.CONDITIONAL or _conditions(was) == _conditions(will)
                is_partial = any(map(_is_abridged, (was, will)))
                if is_same and (not is_partial or old.statements_about(action) == new.statements_about(action)):
                    return None
            return will, was

        return cell

    changes, marker = pages.page(row, actions_on(key), request.principal_filter, request.marker)
    return replace(
        response,
        warnings=warnings if request.marker is None else (),
        changes=changes,
        next_marker=marker,
        locks_out_caller=_locks_out(call, new),
    )


def _read_proposal(
    text: str, key: KeyRecord, region: RegionRecord
) -> tuple[Document, tuple[access.PolicyProblem, ...]] | access.PolicyProblem:
    """Returns a proposed key policy with its warnings, or its error."""
    if problem := unsupported_character(text):
        return problem
    try:
        if region.version < POLICIES_SINCE:
            check_policy(text, key.account, region.partition)
        document = read_policy(text, PolicyKind.KEY, SERVING.for_new_policy(), version=region.version)
        check_ordinary_cost(document)
    except KmsError as error:
        return located(text, error)
    return document, warnings_of(text, document)


def _conditions(decision: access.AccessDecision) -> set[tuple[str, str]]:
    return {(condition.effect, condition.text) for condition in decision.conditions}


def _is_abridged(decision: access.AccessDecision) -> bool:
    return decision.has_more_conditions or any(condition.text.endswith("…") for condition in decision.conditions)


def _authorised_key(call: Invocation, reference: str) -> KeyRecord:
    try:
        key = call.own_record(reference)
    except AccessDeniedException:  # It is another account's key, whose owner gets a copy of the audit record.
        call.details.denied_reference = reference
        raise
    arn = key_arn(call.node.region_record, key.account, key.key_id)
    call.node.cached_key(key.key_id, caller=call.caller)  # If this needs a thread, no decision is made twice.
    call.authorise_on(arn, values_of_key(key))
    for action in ("kms:GetKeyPolicy", "kms:ListGrants"):
        call.node.resolve(arn, call.caller, action=action)
    return key


def _locks_out(call: Invocation, new: KeyAnalysis) -> bool:
    """Makes the decision of PutKeyPolicy's lockout safety check (`cluster/state_machine/apply_policies.py`)."""
    view = call.node.view
    access_key = load_access_key(view, call.caller.access_key_id)
    subject = None if access_key is None else subject_of(view, call.node.region_record.partition, access_key, SERVING)
    if subject is None:
        return True
    sender = new.sender._replace(session_begin=session_begin(access_key))
    context = context_of(lambda: sender, of_request=values_of_command(PutKeyPolicy("", "")), of_key=new.values)
    return not subject.decide(
        subject.request("kms:PutKeyPolicy", new.arn, new.key.account, context), new.policy
    ).allowed


class _Pages:
    """Analyses a key under one or two policies, until a page's work is done."""

    def __init__(self, call: Invocation, stored: KeyRecord, *proposed: tuple[KeyRecord, Policy]) -> None:
        node, region = call.node, call.node.region_record
        now = node.consensus.cluster_time()
        if now is None:
            raise KMSInternalException("This node doesn't know the time yet. Try another node of the region.")
        self._call, self._work = call, Work()
        self._charged: set[Policy] = set()
        self.analyses: list[KeyAnalysis] = []
        sender, named = Sender(region.region, now, call.caller, None, node.view), dict[str, str]()
        for key, policy in ((stored, policy_for_handler(stored, region.partition, stored.account)), *proposed):
            analysis = KeyAnalysis(region, key, policy, sender, self._work)
            named |= named_in(analysis.text, policy.document, key.policy_names, region.partition)
            self.analyses.append(analysis)
        self._candidates = Candidates(node.view, region.partition, stored, named)

    @property
    def _is_full(self) -> bool:
        return self._work.used > PAGE_STEPS

    def _charge(self, candidate: Candidate) -> None:
        """Charges for loading a principal, as if nothing were cached."""
        subject = candidate.subject
        policies = {*subject.policies, *(policy for limit in subject.limits for policy in limit.policies)}
        reading = sum(policy.read_steps for policy in policies - self._charged)
        self._charged |= policies
        characters = sum(len(record.document) for record in candidate.records)
        barred = PAGE_STEPS if subject.barred else 0  # Its policies were read up to their limit.
        self._work.spend(PRINCIPAL_STEPS + 5_000 * len(candidate.records) + characters + reading + barred)

    def page(
        self, row: Callable[[Candidate], _Row], actions: tuple[str, ...], selected: str | None, marker: str | None
    ) -> tuple[tuple[access.PrincipalAccess, ...], str | None]:
        """Returns a page's principals and the next marker. A page always makes progress."""
        node, found = self._call.node, list[access.PrincipalAccess]()
        listing = Listing(self._call.operation.name, self._call.caller, self.analyses[0].key.key_id)
        inputs = [(one.text, one.key.policy_names) for one in self.analyses], actions, selected
        digest = sha256(repr(inputs).encode()).hexdigest()[:16]
        given, first, after, begun = take(node.keyring, listing, marker).split(" ") if marker else (digest, 0, "", "")
        if given != digest:
            raise InvalidMarkerException("The key policy or the request has changed since the first page: start again")

        def marker_at(done: int, position: str) -> str:
            return give(node.keyring, node.region_record.generation, listing, f"{digest} {done} {after} {position}")

        has_analysed = False
        for entry in self._candidates.entries(after):
            self._work.spend(ENTRY_STEPS)
            is_selected = entry.arn and (selected or "").lower() in entry.arn.lower()
            try:
                candidate = self._candidates.load(entry) if is_selected else None
            except NotCompiledYet:
                if not has_analysed:
                    raise
                return tuple(found), marker_at(0, entry.position)  # A rerun would repeat the page's work.
            done = len(actions)
            if candidate is not None:
                start = int(first) if entry.position == begun else 0
                has_analysed = True
                self._charge(candidate)
                cells, done = self._cells(row(candidate), actions, start)
                if cells:
                    self._work.spend(CHARACTER_STEPS * len(candidate.arn))
                    found.append(access.PrincipalAccess(principal=candidate.arn, type=candidate.type, access=cells))
            if done == len(actions):
                after, done = entry.position, 0
            if self._is_full:
                return tuple(found), marker_at(done, entry.position)
        return tuple(found), None

    def _cells(self, row: _Row, actions: tuple[str, ...], start: int) -> tuple[tuple[access.ActionAccess, ...], int]:
        """Returns a principal's entries, and the number of actions that are done."""
        grouped: dict[_Cell, list[str]] = {}
        done = start
        for action in actions[start:]:
            cell, done = row(action), done + 1
            if cell is not None:
                if cell not in grouped:
                    self._charge_response(cell)
                grouped.setdefault(cell, []).append(action)
                self._work.spend(CHARACTER_STEPS * len(action))
            if self._is_full:
                break
        entries = (
            access.ActionAccess(actions=tuple(names), decision=decision, previous=previous)
            for (decision, previous), names in grouped.items()
        )
        return tuple(entries), done

    def _charge_response(self, cell: _Cell) -> None:
        for decision in filter(None, cell):
            statements = filter(None, (decision.statement, *(one.statement for one in decision.conditions)))
            characters = sum(100 + len(one.policy_name) + len(one.sid or "") for one in statements)
            self._work.spend(CHARACTER_STEPS * (200 + characters + sum(len(one.text) for one in decision.conditions)))

    def calls(self, calls: Iterable[access.RecordedCall]) -> tuple[access.ActionAccess, ...]:
        """Decides calls under both policies, until the page is full."""
        decided: list[access.ActionAccess] = []
        for recorded in calls:
            action, known = recorded.action_name, _known(recorded, self.analyses[0])
            self._work.spend(ENTRY_STEPS + 2_000 * len(known.values))
            try:
                candidate = self._candidates.caller(recorded.account, recorded.principal_id)
            except NotCompiledYet:
                if not decided:
                    raise
                break
            was = will = _DELETED
            if candidate is not None:
                self._charge(candidate)
                was, will = (PrincipalAnalysis(one, candidate, known).decision(action) for one in self.analyses)
            self._charge_response((will, was))
            decided.append(access.ActionAccess(actions=(action,), decision=will, previous=was))
            if self._is_full:
                break
        return tuple(decided)


def _known(recorded: access.RecordedCall, analysis: KeyAnalysis) -> KnownRequest:
    """Validates a recorded call, and returns its condition values. Raises ValidationException."""
    if recorded.action_name not in _KMS_ACTIONS:
        raise ValidationException(f"{recorded.action_name} is not an action of KMS")
    conditions = Conditions.read((one.name, one.values) for one in recorded.conditions or ())
    values = dict(conditions.values_for(recorded.action_name, analysis.values))
    values |= {at: given for at, given in conditions.given.items() if at[0] in FACTS_OF_TIME}
    names, context = {name for name, part in values if not part}, recorded.encryption_context
    if context is not None:
        try:
            canonical_context(context)
        except ContextInvalid as error:
            raise ValidationException(str(error)) from None
        values |= {**named_values(CONTEXT_PAIR, context.items()), (CONTEXT_NAMES, ""): tuple(context)}
        names |= {CONTEXT_PAIR, CONTEXT_NAMES}
    return KnownRequest(values, frozenset(names), context)
