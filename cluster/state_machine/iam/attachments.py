"""Applies the commands for the attachments of managed policies."""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema.iam.attachments import (
    AttachGroupPolicy,
    AttachRolePolicy,
    AttachUserPolicy,
    DetachGroupPolicy,
    DetachRolePolicy,
    DetachUserPolicy,
)
from keycluster.cluster.schema.iam.managed_policies import (
    GROUP_ATTACHMENTS_MAX,
    ROLE_ATTACHMENTS_MAX,
    USER_ATTACHMENTS_MAX,
)
from keycluster.cluster.state_machine.iam.identities import check_attachable, modifiable_role, targets_of
from keycluster.cluster.state_machine.iam.policy_holders import check_total_cost, put_holder
from keycluster.cluster.state_machine.iam.targets import Holder, attachment_values, check_policy_arn, noun_of
from keycluster.cluster.state_machine.transition import Handlers, Transition
from keycluster.cluster.wire import iam
from keycluster.cluster.wire.errors import LimitExceededException, NoSuchEntityException

_ATTACHMENTS_MAX: Final = {"user": USER_ATTACHMENTS_MAX, "role": ROLE_ATTACHMENTS_MAX, "group": GROUP_ATTACHMENTS_MAX}


def attach_user_policy(transition: Transition, body: AttachUserPolicy) -> iam.AttachUserPolicyResponse:
    user = targets_of(transition).user(body.user, attachment_values(body.policy_arn))
    _attach(transition, user, body.policy_arn)
    return iam.AttachUserPolicyResponse()


def attach_role_policy(transition: Transition, body: AttachRolePolicy) -> iam.AttachRolePolicyResponse:
    role = modifiable_role(transition, body.role, attachment_values(body.policy_arn))
    _attach(transition, role, body.policy_arn)
    return iam.AttachRolePolicyResponse()


def attach_group_policy(transition: Transition, body: AttachGroupPolicy) -> iam.AttachGroupPolicyResponse:
    group = targets_of(transition).group(body.group, attachment_values(body.policy_arn))
    _attach(transition, group, body.policy_arn)
    return iam.AttachGroupPolicyResponse()


def detach_user_policy(transition: Transition, body: DetachUserPolicy) -> iam.DetachUserPolicyResponse:
    user = targets_of(transition).user(body.user, attachment_values(body.policy_arn))
    _detach(transition, user, body.policy_arn)
    return iam.DetachUserPolicyResponse()


def detach_role_policy(transition: Transition, body: DetachRolePolicy) -> iam.DetachRolePolicyResponse:
    role = modifiable_role(transition, body.role, attachment_values(body.policy_arn))
    _detach(transition, role, body.policy_arn)
    return iam.DetachRolePolicyResponse()


def detach_group_policy(transition: Transition, body: DetachGroupPolicy) -> iam.DetachGroupPolicyResponse:
    group = targets_of(transition).group(body.group, attachment_values(body.policy_arn))
    _detach(transition, group, body.policy_arn)
    return iam.DetachGroupPolicyResponse()


def _attach(transition: Transition, holder: Holder, arn: str) -> None:
    """Attaches a policy. As in AWS, attaching it again succeeds and changes nothing."""
    check_attachable(transition, arn)
    if arn in holder.attached:
        return
    noun = noun_of(holder)
    if len(holder.attached) >= _ATTACHMENTS_MAX[noun]:
        raise LimitExceededException(f"Cannot exceed quota for PoliciesPer{noun.title()}: {_ATTACHMENTS_MAX[noun]}")
    changed = replace(holder, attached=tuple(sorted((*holder.attached, arn))))
    check_total_cost(transition.state, changed, transition.budget)
    put_holder(transition.state, changed, replacing=holder)


def _detach(transition: Transition, holder: Holder, arn: str) -> None:
    check_policy_arn(arn)
    if arn not in holder.attached:
        raise NoSuchEntityException(f"Policy {arn} was not found.")
    left = tuple(other for other in holder.attached if other != arn)
    put_holder(transition.state, replace(holder, attached=left), replacing=holder)


HANDLERS: Final[Handlers] = {
    AttachUserPolicy: attach_user_policy,
    DetachUserPolicy: detach_user_policy,
    AttachRolePolicy: attach_role_policy,
    DetachRolePolicy: detach_role_policy,
    AttachGroupPolicy: attach_group_policy,
    DetachGroupPolicy: detach_group_policy,
}
