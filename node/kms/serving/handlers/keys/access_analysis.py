"""The handlers of `GetKeyAccess` and `PreviewKeyPolicy`: who can use a key now, and who could under another policy.

Both show the account's users and roles and parts of their policies. So only an identity policy can allow them, and a
key policy can't: otherwise everybody who may create a key could list the account's identities. They also show the key's
policy and grants, so the caller needs `kms:GetKeyPolicy` and `kms:ListGrants` on the key too.

The event loop authorises the operation and loads a page's rows, and a thread analyses them (`analysis/pages.py`).
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.authorisation.analysis.bounds import (
    KeyAnalysis,
    KnownRequest,
    LoadedPrincipal,
    PrincipalAnalysis,
    actions_on,
)
from keycluster.cluster.authorisation.analysis.candidates import Candidates, named_in
from keycluster.cluster.authorisation.analysis.pages import Cell, LoadedPage, PageAnalysis, PageLoader, Row, decisions
from keycluster.cluster.authorisation.denials import denial
from keycluster.cluster.authorisation.issuer_claims import check_issuers
from keycluster.cluster.authorisation.policy import default_policy, policy_for_handler, policy_of
from keycluster.cluster.authorisation.policy_problems import located, unsupported_character, warnings_of
from keycluster.cluster.authorisation.principals import Subject
from keycluster.cluster.authorisation.request_context import (
    CONTEXT_NAMES,
    CONTEXT_PAIR,
    TIME_KEYS,
    ContextLoader,
    Values,
    named_values,
    values_of_command,
    values_of_key,
)
from keycluster.cluster.authorisation.resolve import key_arn
from keycluster.cluster.authorisation.sharing import accounts_allowed
from keycluster.cluster.authorisation.simulated_conditions import Conditions
from keycluster.cluster.authorisation.void_restrictions import check_restrictions
from keycluster.cluster.crypto.encryption_context import ContextInvalid, canonical_context
from keycluster.cluster.policies import Document, Policy, PolicyKind, compile_policy, read_policy
from keycluster.cluster.policies.budget import IN_THREAD, SERVING
from keycluster.cluster.policies.document import check_ordinary_cost
from keycluster.cluster.policies.key_warnings import issuers_to_check
from keycluster.cluster.schema.keys.policies import PutKeyPolicy
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.operation import Service
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.state_machine.iam.identities import identities_behind
from keycluster.cluster.wire import access
from keycluster.cluster.wire.errors import (
    AccessDeniedException,
    KmsError,
    ValidationException,
)
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.framework.slow import Cost, authorised_once, in_thread, load_then_analyse
from keycluster.node.kms.serving.handlers.analysis_pages import (
    current_guardrail,
    digest_of,
    marker_for,
    position_of,
    sender_now,
    start_of,
)
from keycluster.node.kms.serving.handlers.iam.session_claims import session_claims
from keycluster.node.kms.serving.handlers.keys.policies import own_policy

_NEEDED_ON_KEY: Final = ("kms:GetKeyPolicy", "kms:ListGrants")
"""No grant can allow these."""
_REVEALING_TAGS: Final = ("kms:ListResourceTags", "kms:PutKeyPolicy")
"""A caller with neither could probe the key's tags with proposed conditions, so the analysis doesn't read them."""
_KMS_ACTIONS: Final = {
    action
    for one in OPERATIONS.values()
    if one.service is Service.KMS
    for action in (one.action, one.destination_action)
}

type _Job[Report: (access.GetKeyAccessResponse, access.PreviewKeyPolicyResponse)] = Callable[
    [], tuple[Report, str | None]
]
"""Returns a response, and the content of its marker."""


def get_key_access(call: Invocation, request: access.GetKeyAccessRequest) -> access.GetKeyAccessResponse:
    key, hides_tags = _authorised_key(call, request.key_id)
    load = partial(_load_access, call, request, key, hides_tags=hides_tags)
    return _with_marker(call, key, *load_then_analyse(call, load))


def _load_access(
    call: Invocation, request: access.GetKeyAccessRequest, key: KeyRecord, *, hides_tags: bool
) -> _Job[access.GetKeyAccessResponse]:
    actions = actions_on(key)
    for name in request.action_names or ():
        if name not in actions:
            raise ValidationException(f"{name} doesn't apply to this key. Its actions are {', '.join(actions)}")
    actions = tuple(dict.fromkeys(request.action_names or actions))
    region = call.node.region_record
    policy = policy_for_handler(key, region.partition, key.account)
    page, digest = _load_page(call, request, actions, [(key, policy.document)])

    def analyse() -> tuple[access.GetKeyAccessResponse, str | None]:
        analysis = PageAnalysis()
        of_key = KeyAnalysis(region, key, policy, analysis.work, hides_tags=hides_tags)
        principals, cursor = analysis.page(page, partial(decisions, of_key, with_denied=bool(request.include_denied)))
        response = access.GetKeyAccessResponse(key_arn=of_key.arn, actions=actions, principals=principals)
        return response, position_of(digest, cursor)

    return analyse


def preview_key_policy(call: Invocation, request: access.PreviewKeyPolicyRequest) -> access.PreviewKeyPolicyResponse:
    (key, hides_tags), region = _authorised_key(call, request.key_id), call.node.region_record
    stored = own_policy(call.node.view, key)
    read = in_thread(call, "policy", Cost.ANALYSIS, partial(_read_proposal, request.policy, stored, region))
    if isinstance(read, access.PolicyProblem):
        return access.PreviewKeyPolicyResponse(key_arn=key_arn(region, key.account, key.key_id), error=read)
    aliases = dict.fromkeys((*key.aliases, request.with_alias))
    key = replace(key, aliases=tuple(alias for alias in aliases if alias and alias != request.without_alias))
    load = partial(_load_preview, call, request, key, read, hides_tags=hides_tags)
    return _with_marker(call, key, *load_then_analyse(call, load))


def _load_preview(
    call: Invocation,
    request: access.PreviewKeyPolicyRequest,
    key: KeyRecord,
    document: Document,
    *,
    hides_tags: bool,
) -> _Job[access.PreviewKeyPolicyResponse]:
    region, text = call.node.region_record, request.policy
    empty = access.PreviewKeyPolicyResponse(key_arn=key_arn(region, key.account, key.key_id))
    try:
        check_issuers(call.node.view, document, region.version)
        names = identities_behind(call.node.view, document)
    except KmsError as error:
        locate = partial(located, text, error)
        return lambda: (replace(empty, error=locate()), None)
    proposed = replace(key, policy=text, policy_names=names, shared_with=accounts_allowed(document, key.account))
    policy, locks_out = policy_for_handler(key, region.partition, key.account), _load_lockout_check(call, key)
    versions = [(key, policy.document), (proposed, document)]
    claims = session_claims(call.node.view, issuers_to_check(document))
    if request.calls is None:
        page, digest = _load_page(call, request, actions_on(key), versions)
    else:
        values = values_of_key(key)
        calls = _loader(call, versions).calls((one, _known(one, values)) for one in request.calls)

    def analyse() -> tuple[access.PreviewKeyPolicyResponse, str | None]:
        analysis = PageAnalysis()
        old = KeyAnalysis(region, key, policy, analysis.work, hides_tags=hides_tags)
        new = KeyAnalysis(region, proposed, compile_policy(document, dict(names)), analysis.work, hides_tags=hides_tags)
        response = replace(
            empty,
            locks_out_caller=locks_out(new.policy),
            assumes_aliases=bool(request.with_alias or request.without_alias),
        )
        if request.calls is not None:
            return replace(response, calls=analysis.calls(calls, old=old, new=new)), None
        changes, cursor = analysis.page(page, partial(_changes, old=old, new=new))
        warnings = warnings_of(text, document, claims) if request.marker is None else ()
        response = replace(response, warnings=warnings, changes=changes)
        return response, position_of(digest, cursor)

    return analyse


def _changes(loaded: LoadedPrincipal, subject: Subject, *, old: KeyAnalysis, new: KeyAnalysis) -> Row:
    before = PrincipalAnalysis(old, loaded, subject)
    after = before.under(new)

    def cell(action: str) -> Cell | None:
        will, was, is_same = before.compare(after, action)
        return None if is_same else (will, was)

    return cell


def _read_proposal(text: str, stored: str, region: RegionRecord) -> Document | access.PolicyProblem:
    """Returns a proposed key policy, or its error."""
    if problem := unsupported_character(text):
        return problem
    try:
        document = read_policy(text, PolicyKind.KEY, SERVING.for_new_policy(), version=region.version)
        check_ordinary_cost(document)
        check_restrictions(text, PolicyKind.KEY, stored)
    except KmsError as error:
        return located(text, error)
    return document


def _authorised_key(call: Invocation, reference: str) -> tuple[KeyRecord, bool]:
    """Returns the key, and whether its tags are left out because the caller may not learn them."""
    try:
        key = call.own_record(reference)
    except AccessDeniedException:  # It is another account's key, whose owner gets a copy of the audit record.
        call.details.denied_reference = reference
        raise
    arn = key_arn(call.node.region_record, key.account, key.key_id)
    check = authorised_once(call, key, partial(_load_key_check, call, key, arn))
    checked, (_, refusals) = in_thread(call, "permissions", Cost.ANALYSIS, lambda: (check, check()))
    if checked is not check:  # A policy has changed since. Another job could be outdated again.
        refusals = {}
        for action in (*_NEEDED_ON_KEY, *_REVEALING_TAGS):
            try:
                call.node.resolve(arn, call.caller, action=action)
            except AccessDeniedException as error:
                refusals[action] = error
    for action in _NEEDED_ON_KEY:
        if action in refusals:
            raise refusals[action]
    hides_tags = all(action in refusals for action in _REVEALING_TAGS)
    return replace(key, tags=()) if hides_tags else key, hides_tags


def _load_key_check(call: Invocation, key: KeyRecord, arn: str) -> Callable[[], tuple[Policy, dict[str, KmsError]]]:
    """Authorises the operation, and returns a job that finds the denials among `_NEEDED_ON_KEY` and `_REVEALING_TAGS`.

    The job also returns the key's compiled policy, which keeps it in the cache for the rest of the request.
    """
    authoriser, partition, values = call.node.authoriser, call.node.region_record.partition, values_of_key(key)
    call.authorise_on(arn, values)
    subject = authoriser.subject(call.caller)
    context = ContextLoader(authoriser.sender(call.caller)).load([key.account], of_key=values)

    def check() -> tuple[Policy, dict[str, KmsError]]:
        policy, refusals = policy_of(key, partition, IN_THREAD), dict[str, KmsError]()
        for action in (*_NEEDED_ON_KEY, *_REVEALING_TAGS):
            request = subject.request(action, arn, key.account, context)
            if not (decision := subject.decide(request, policy)).allowed:
                refusals[action] = denial(request, decision)
        return policy, refusals

    return check


def _load_lockout_check(call: Invocation, key: KeyRecord) -> Callable[[Policy], bool]:
    """Returns PutKeyPolicy's lockout safety check (`cluster/state_machine/keys/policies.py`), which reads no state."""
    subject = call.node.authoriser.subject(call.caller).under(None)
    context = ContextLoader(call.node.authoriser.sender(call.caller)).load(
        [key.account], of_request=values_of_command(PutKeyPolicy("", "")), of_key=values_of_key(key)
    )
    arn = key_arn(call.node.region_record, key.account, key.key_id)
    request = subject.request("kms:PutKeyPolicy", arn, key.account, context)
    return lambda policy: not subject.decide(request, policy).allowed


def _loader(call: Invocation, versions: list[tuple[KeyRecord, Document]]) -> PageLoader:
    """`versions` has the key with its stored policy and, for a preview, with the proposed one."""
    node, region = call.node, call.node.region_record
    stored, named = versions[0][0], dict[str, str]()
    for key, document in versions:
        text = key.policy or default_policy(key.account, region.partition)
        named |= named_in(text, document, key.policy_names, region.partition)
    candidates = Candidates(node.view, region.partition, stored.account, named, key_id=stored.key_id)
    return PageLoader(sender_now(call), current_guardrail(call), candidates, values_of_key(stored))


def _load_page(
    call: Invocation,
    request: access.GetKeyAccessRequest | access.PreviewKeyPolicyRequest,
    actions: tuple[str, ...],
    versions: list[tuple[KeyRecord, Document]],
) -> tuple[LoadedPage, str]:
    """Returns the page at the request's marker, and a digest of the inputs that all pages must share."""
    partition = call.node.region_record.partition
    policies = [(key.policy or default_policy(key.account, partition), key.policy_names) for key, _ in versions]
    digest = digest_of(policies, actions, request.principal_filter)
    start = start_of(call, versions[0][0].key_id, request.marker, digest, inputs="The key policy")
    return _loader(call, versions).page(actions, start, request.principal_filter or ""), digest


def _with_marker[Report: (access.GetKeyAccessResponse, access.PreviewKeyPolicyResponse)](
    call: Invocation, key: KeyRecord, response: Report, position: str | None
) -> Report:
    return replace(response, next_marker=marker_for(call, key.key_id, position))


def _known(recorded: access.RecordedCall, of_key: Values) -> KnownRequest:
    """Validates a recorded call, and returns its condition values. Raises ValidationException."""
    if recorded.action_name not in _KMS_ACTIONS:
        raise ValidationException(f"{recorded.action_name} is not an action of KMS")
    conditions = Conditions.read((one.name, one.values) for one in recorded.conditions or ())
    values = dict(conditions.values_for(recorded.action_name, of_key))
    values |= {at: given for at, given in conditions.given.items() if at[0] in TIME_KEYS}
    names, context = {name for name, part in values if not part}, recorded.encryption_context
    if context is not None:
        try:
            canonical_context(context)
        except ContextInvalid as error:
            raise ValidationException(str(error)) from None
        values |= {**named_values(CONTEXT_PAIR, context.items()), (CONTEXT_NAMES, ""): tuple(context)}
        names |= {CONTEXT_PAIR, CONTEXT_NAMES}
    return KnownRequest(values, frozenset(names), context)


HANDLERS: Final[dict[str, Handler]] = {"GetKeyAccess": get_key_access, "PreviewKeyPolicy": preview_key_policy}
