"""Applies the commands for the inline policies of users, roles and groups."""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster.authorisation.issuer_claims import check_issuers
from keycluster.cluster.authorisation.stored_policies import read_new_policy
from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.schema.iam.identities import POLICIES_BYTES_MAX, POLICY_NAME_CHARACTERS_MAX, PolicyRecord
from keycluster.cluster.schema.iam.inline_policies import (
    DeleteGroupPolicy,
    DeleteRolePolicy,
    DeleteUserPolicy,
    PutGroupPolicy,
    PutRolePolicy,
    PutUserPolicy,
)
from keycluster.cluster.state_machine.iam.identities import check_name, modifiable_role, targets_of
from keycluster.cluster.state_machine.iam.policy_holders import check_inline_cost, put_holder
from keycluster.cluster.state_machine.iam.targets import Holder, not_found, noun_of
from keycluster.cluster.state_machine.transition import Handlers, Transition
from keycluster.cluster.wire import iam
from keycluster.cluster.wire.errors import LimitExceededException


def put_group_policy(transition: Transition, body: PutGroupPolicy) -> iam.PutGroupPolicyResponse:
    group = targets_of(transition).group(body.group)
    put_inline_policy(transition, group, PolicyRecord(body.policy_name, body.document))
    return iam.PutGroupPolicyResponse()


def delete_group_policy(transition: Transition, body: DeleteGroupPolicy) -> iam.DeleteGroupPolicyResponse:
    delete_inline_policy(transition, targets_of(transition).group(body.group), body.policy_name)
    return iam.DeleteGroupPolicyResponse()


def put_user_policy(transition: Transition, body: PutUserPolicy) -> iam.PutUserPolicyResponse:
    user = targets_of(transition).user(body.user)
    put_inline_policy(transition, user, PolicyRecord(body.policy_name, body.document))
    return iam.PutUserPolicyResponse()


def delete_user_policy(transition: Transition, body: DeleteUserPolicy) -> iam.DeleteUserPolicyResponse:
    delete_inline_policy(transition, targets_of(transition).user(body.user), body.policy_name)
    return iam.DeleteUserPolicyResponse()


def put_role_policy(transition: Transition, body: PutRolePolicy) -> iam.PutRolePolicyResponse:
    role = modifiable_role(transition, body.role)
    put_inline_policy(transition, role, PolicyRecord(body.policy_name, body.document))
    return iam.PutRolePolicyResponse()


def delete_role_policy(transition: Transition, body: DeleteRolePolicy) -> iam.DeleteRolePolicyResponse:
    delete_inline_policy(transition, modifiable_role(transition, body.role), body.policy_name)
    return iam.DeleteRolePolicyResponse()


def put_inline_policy(transition: Transition, holder: Holder, policy: PolicyRecord) -> None:
    check_name(policy.name, "policyName", most=POLICY_NAME_CHARACTERS_MAX)
    document = read_new_policy(policy.document, PolicyKind.IDENTITY, transition.version)
    check_issuers(transition.state, document, transition.version)
    others, whose = (
        [known for known in holder.policies if known.name != policy.name],
        f"{noun_of(holder)} {holder.name}",
    )
    policies = tuple(sorted((*others, policy), key=lambda known: known.name))
    if sum(len(known.document.encode()) for known in policies) > POLICIES_BYTES_MAX:
        raise LimitExceededException(f"Maximum policy size of {POLICIES_BYTES_MAX} bytes exceeded for {whose}")
    changed = replace(holder, policies=policies)
    check_inline_cost(transition.state, holder, changed, transition.budget)
    put_holder(transition.state, changed, replacing=holder)


def delete_inline_policy(transition: Transition, holder: Holder, name: str) -> None:
    left = tuple(policy for policy in holder.policies if policy.name != name)
    if left == holder.policies:
        raise not_found(f"{noun_of(holder)} policy", name)
    put_holder(transition.state, replace(holder, policies=left), replacing=holder)


HANDLERS: Final[Handlers] = {
    PutUserPolicy: put_user_policy,
    DeleteUserPolicy: delete_user_policy,
    PutRolePolicy: put_role_policy,
    DeleteRolePolicy: delete_role_policy,
    PutGroupPolicy: put_group_policy,
    DeleteGroupPolicy: delete_group_policy,
}
