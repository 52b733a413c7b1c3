"""The handlers of `GetRoleAccess` and `GetIdentityAccess`: who can assume roles, and who can change identities.

`keycluster/reports/access_paths.py` joins their results into paths to a key. Only the caller's own account is read.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from keycluster.cluster.authorisation.analysis.bounds import LoadedPrincipal
from keycluster.cluster.authorisation.analysis.candidates import Candidates, named_in
from keycluster.cluster.authorisation.analysis.identities import (
    IDENTITY_ACTIONS,
    AnyIdentityAnalysis,
    RoleAnalysis,
    trusts_unnamed,
)
from keycluster.cluster.authorisation.analysis.pages import Cell, Cursor, PageAnalysis, PageLoader, Row, decisions
from keycluster.cluster.authorisation.assuming import trust_policy_of
from keycluster.cluster.authorisation.principals import Subject
from keycluster.cluster.policies import Policy
from keycluster.cluster.policies.budget import IN_THREAD
from keycluster.cluster.schema.iam.identities import RoleRecord, load_role, role_arn
from keycluster.cluster.schema.iam.services import service_of
from keycluster.cluster.wire import access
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

_Job = Callable[[], tuple[tuple[access.PrincipalAccess, ...], Cursor | None]]


def get_role_access(call: Invocation, request: access.GetRoleAccessRequest) -> access.GetRoleAccessResponse:
    authorised_once(call, None, call.authorise)
    partition, kept = call.node.region_record.partition, {} if call.computed is None else call.computed
    if get_role_access not in kept:  # A rerun reads no rows again.
        found = (load_role(call.node.view, call.caller.account, name) for name in request.role_names)
        kept[get_role_access] = list({role.unique_id: role for role in found if role is not None}.values())
    read = partial(_read_trust, kept[get_role_access], partition)
    roles, named, digest = in_thread(call, "trust", Cost.ANALYSIS, read)
    start = start_of(call, "", request.marker, digest, inputs="A trust policy")
    rows, cursor = load_then_analyse(call, partial(_load_roles, call, roles, named, start))
    trusts = tuple(
        access.RoleTrust(principal=row.principal, type=row.type, roles=one.actions, decision=one.decision)
        for row in rows
        for one in row.access
    )
    return access.GetRoleAccessResponse(trusts=trusts, next_marker=marker_for(call, "", position_of(digest, cursor)))


def _read_trust(
    roles: Sequence[RoleRecord], partition: str
) -> tuple[list[tuple[RoleRecord, Policy]], dict[str, str], str]:
    """Returns the roles with their compiled trust policies, the principals that these name, and a digest of them."""
    compiled, named = [(role, trust_policy_of(role, IN_THREAD)) for role in roles], dict[str, str]()
    for role, policy in compiled:
        named |= named_in(role.trust_policy, policy.document, role.trusted, partition)
    return compiled, named, digest_of([(role.unique_id, role.trust_policy, role.trusted) for role in roles])


def _load_roles(
    call: Invocation, roles: Sequence[tuple[RoleRecord, Policy]], named: dict[str, str], start: Cursor
) -> _Job:
    partition, account = call.node.region_record.partition, call.caller.account
    service = service_of(call.node.view, account)
    only_named = not any(trusts_unnamed(policy, account) for _, policy in roles)
    candidates = Candidates(call.node.view, partition, account, named, only_named=only_named)
    loader = PageLoader(sender_now(call), current_guardrail(call), candidates)
    page = loader.page(tuple(role_arn(partition, role) for role, _ in roles), start)

    def analyse() -> tuple[tuple[access.PrincipalAccess, ...], Cursor | None]:
        analysis = PageAnalysis()
        each = (
            RoleAnalysis(
                role_arn(partition, role), role.tags, policy, role.trust_policy, analysis.work, service=service
            )
            for role, policy in roles
        )
        by_arn = {one.arn: one for one in each}

        def row(loaded: LoadedPrincipal, subject: Subject) -> Row:
            def cell(arn: str) -> Cell | None:
                decision = by_arn[arn].decision(loaded, subject)
                return None if decision is None else (decision, None)

            return cell

        return analysis.page(page, row)

    return analyse


def get_identity_access(call: Invocation, request: access.GetIdentityAccessRequest) -> access.GetIdentityAccessResponse:
    authorised_once(call, None, call.authorise)
    digest = digest_of(IDENTITY_ACTIONS)
    start = start_of(call, "", request.marker, digest, inputs="The node's release")
    rows, cursor = load_then_analyse(call, partial(_load_identities, call, start))
    marker = marker_for(call, "", position_of(digest, cursor))
    return access.GetIdentityAccessResponse(principals=rows, next_marker=marker)


def _load_identities(call: Invocation, start: Cursor) -> _Job:
    partition, account = call.node.region_record.partition, call.caller.account
    candidates = Candidates(call.node.view, partition, account, {})
    loader = PageLoader(sender_now(call), current_guardrail(call), candidates)
    page = loader.page(IDENTITY_ACTIONS, start)

    def analyse() -> tuple[tuple[access.PrincipalAccess, ...], Cursor | None]:
        analysis = PageAnalysis()
        return analysis.page(page, partial(decisions, AnyIdentityAnalysis(partition, account, analysis.work)))

    return analyse


HANDLERS: Final[dict[str, Handler]] = {"GetRoleAccess": get_role_access, "GetIdentityAccess": get_identity_access}
