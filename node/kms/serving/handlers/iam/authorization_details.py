"""The handler of `GetAuthorizationDetails`, which exports an account's IAM data for an access review.

Its pages are small, and it evaluates only the guardrail, so a review costs the node little. The position in a marker is
the number of a section and the last name in it.
"""

from collections.abc import Callable, Iterator
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.authorisation.analysis.candidates import UNKNOWN_ACCOUNT
from keycluster.cluster.authorisation.analysis.guardrail_bounds import summary
from keycluster.cluster.authorisation.principal_names import current_arns
from keycluster.cluster.authorisation.request_context import ContextLoader
from keycluster.cluster.policies import root
from keycluster.cluster.schema.accounts.records import is_suspended
from keycluster.cluster.schema.iam.aws_policies import is_aws_policy
from keycluster.cluster.schema.iam.groups import GroupRecord, groups_of
from keycluster.cluster.schema.iam.identities import RoleRecord, roles_of, users_of
from keycluster.cluster.schema.iam.managed_policies import (
    ManagedPolicyRecord,
    attached_policy,
    managed_policies_of,
    policy_arn,
)
from keycluster.cluster.schema.iam.organisations import load_membership
from keycluster.cluster.schema.iam.services import service_of
from keycluster.cluster.state_machine.iam.targets import Holder, holder_arn
from keycluster.cluster.state_machine.keys.descriptions import unix_seconds
from keycluster.cluster.wire import access
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.handlers.analysis_pages import current_guardrail, sender_now
from keycluster.node.kms.serving.handlers.pagination import Listing, give, take

PAGE_ENTRIES: Final = 10
PAGE_CHARACTERS: Final = 64 << 10

_SECTIONS: Final[tuple[Callable[..., Iterator[Holder | ManagedPolicyRecord]], ...]] = (
    managed_policies_of,
    groups_of,
    users_of,
    roles_of,
)


def get_authorization_details(
    call: Invocation, request: access.GetAuthorizationDetailsRequest
) -> access.GetAuthorizationDetailsResponse:
    call.authorise()
    node, region, account = call.node, call.node.region_record, call.caller.account
    listing = Listing(call.operation.name, call.caller)
    position = "0" if request.marker is None else take(node.keyring, listing, request.marker)
    section, identities, policies, size = int(position[0]), [], {}, 0
    entries = _SECTIONS[section](node.view, account, after=position[1:], limit=PAGE_ENTRIES)
    for count, entry in enumerate(entries, 1):
        if isinstance(entry, ManagedPolicyRecord):
            arns = [policy_arn(region.partition, entry)]
        else:
            identities.append(identity := _identity(call, entry))
            arns = list(filter(is_aws_policy, (*identity.attached, identity.boundary)))
            size += len(repr(identity))
        for arn in (arn for arn in arns if arn not in policies):
            policies[arn] = attached_policy(node.view, account, arn).document
            size += len(policies[arn])
        if count == PAGE_ENTRIES or size >= PAGE_CHARACTERS:
            position = f"{section}{entry.name}"
            break
    else:
        position = str(section + 1) if section + 1 < len(_SECTIONS) else ""
    membership = load_membership(node.view, account)
    return access.GetAuthorizationDetailsResponse(
        identities=tuple(identities),
        policies=policies,
        root_arn=root(account, region.partition).arn,
        region=region.region,
        time=unix_seconds(sender_now(call).now),
        tracking_start_date=unix_seconds(region.uses_since) if region.uses_since else None,
        tracks_access_keys=True,
        organisation_id="" if membership is None else membership.organisation_id,
        organisation_path="" if membership is None else membership.full_path,
        service=service_of(node.view, account),
        is_suspended=is_suspended(node.view, account),
        guardrail_for_own=() if position else _guardrail_bounds(call, of_outsiders=False),
        guardrail_for_others=() if position else _guardrail_bounds(call, of_outsiders=True),
        next_marker=give(node.keyring, region.generation, listing, position) if position else None,
    )


def _guardrail_bounds(call: Invocation, *, of_outsiders: bool) -> tuple[access.ActionAccess, ...]:
    node, account = call.node, call.caller.account
    if (guardrail := current_guardrail(call)) is None:
        return ()
    context = ContextLoader(sender_now(call)).load([account, UNKNOWN_ACCOUNT])
    return summary(guardrail, account, node.region_record.partition, context, of_outsiders=of_outsiders)


def _identity(call: Invocation, holder: Holder) -> access.IdentityDetails:
    arn = holder_arn(call.node.region_record.partition, holder)
    policies = {policy.name: policy.document for policy in holder.policies}
    details = access.IdentityDetails(arn=arn, unique_id=holder.unique_id, policies=policies, attached=holder.attached)
    if isinstance(holder, GroupRecord):
        return details
    details = replace(details, boundary=holder.boundary, tags=dict(holder.tags))
    if isinstance(holder, RoleRecord):
        principals = current_arns(call.node.view, holder.trusted)
        return replace(details, trust_policy=holder.trust_policy, principals=principals)
    return replace(details, groups=holder.groups)


HANDLERS: Final[dict[str, Handler]] = {"GetAuthorizationDetails": get_authorization_details}
