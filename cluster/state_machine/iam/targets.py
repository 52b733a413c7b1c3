"""Finds the resource that an IAM request names, and authorises the request on it.

Reads and `apply` share this, so both evaluate the same ARN and condition values, and return the same errors.
Authorisation comes first: a caller without permission can't tell whether the target exists.

Source: Service Authorization Reference, "Actions, resources, and condition keys for AWS IAM".
"""

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

from keycluster.cluster.authorisation.request_context import NO_VALUES, Values
from keycluster.cluster.policies import fold
from keycluster.cluster.schema.iam.groups import GroupRecord, group_arn, load_group
from keycluster.cluster.schema.iam.identities import (
    RoleRecord,
    Tags,
    UserRecord,
    load_role,
    load_user,
    role_arn,
    user_arn,
)
from keycluster.cluster.schema.iam.instance_profiles import InstanceProfileRecord, load_profile, profile_arn
from keycluster.cluster.schema.iam.managed_policies import ManagedPolicyRecord, load_any_policy
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire.errors import InvalidInputException, NoSuchEntityException

Holder = UserRecord | RoleRecord | GroupRecord
"""Anything that can have inline policies and attached managed policies."""

_POLICY_ARN: Final = re.compile(
    r"arn:[a-z-]+:iam::(aws|[0-9]{12}):policy(/[\w+=,.@/-]{0,511})?/[\w+=,.@-]{1,128}", re.ASCII
)


@dataclass(frozen=True, slots=True)
class IamTargets:
    """Looks up the targets of one request in the caller's account.

    Each method takes the condition values of the request's parameters, and adds those of the target.
    """

    state: StateReader
    partition: str
    account: AccountId
    authorise: Callable[[str, Values], None]
    """Raises AccessDeniedException unless the request is allowed on an ARN, given these condition values."""
    unique_ids: dict[str, str] = field(default_factory=dict)
    """Receives the unique id of each user, role and group that is found, by ARN."""

    def arn(self, resource: str) -> str:
        return f"arn:{self.partition}:iam::{self.account}:{resource}"

    def user(self, name: str, values: Values = NO_VALUES) -> UserRecord:
        user = load_user(self.state, self.account, name)
        if user is None:
            self.authorise(self.arn(f"user/{name}"), values)
            raise not_found("user", name)
        self.authorise(user_arn(self.partition, user), {**identity_values(user), **values})
        return self._found(user)

    def group_member(self, name: str) -> UserRecord:
        """Returns a user without authorising anything on it: permission on the group is enough."""
        user = load_user(self.state, self.account, name)
        if user is None:
            raise not_found("user", name)
        return self._found(user)

    def role(self, name: str, values: Values = NO_VALUES) -> RoleRecord:
        role = load_role(self.state, self.account, name)
        if role is None:
            self.authorise(self.arn(f"role/{name}"), values)
            raise not_found("role", name)
        self.authorise(role_arn(self.partition, role), {**identity_values(role), **values})
        return self._found(role)

    def group(self, name: str, values: Values = NO_VALUES) -> GroupRecord:
        group = load_group(self.state, self.account, name)
        self.authorise(self.arn(f"group/{name}") if group is None else group_arn(self.partition, group), values)
        if group is None:
            raise not_found("group", name)
        return self._found(group)

    def instance_profile(self, name: str, values: Values = NO_VALUES) -> InstanceProfileRecord:
        profile = load_profile(self.state, self.account, name)
        if profile is None:
            self.authorise(self.arn(f"instance-profile/{name}"), values)
            raise NoSuchEntityException(f"Instance Profile {name} cannot be found.")
        self.authorise(profile_arn(self.partition, profile), {**resource_tag_values(profile.tags), **values})
        return profile

    def _found[Found: Holder](self, holder: Found) -> Found:
        self.unique_ids[holder_arn(self.partition, holder)] = holder.unique_id
        return holder

    def policy(self, arn: str, values: Values = NO_VALUES) -> ManagedPolicyRecord:
        """Returns one of the account's managed policies, or an AWS managed one."""
        check_policy_arn(arn)
        policy = load_any_policy(self.state, self.partition, self.account, arn)
        self.authorise(arn, values if policy is None else {**resource_tag_values(policy.tags), **values})
        if policy is None:
            raise policy_not_found(arn)
        return policy


def holder_arn(partition: str, holder: Holder) -> str:
    return f"arn:{partition}:iam::{holder.account}:{noun_of(holder)}{holder.path}{holder.name}"


def noun_of(holder: Holder) -> str:
    """Returns "user", "role" or "group"."""
    return "user" if isinstance(holder, UserRecord) else "role" if isinstance(holder, RoleRecord) else "group"


def not_found(noun: str, name: str) -> NoSuchEntityException:
    return NoSuchEntityException(f"The {noun} with name {name} cannot be found.")


def policy_not_found(arn: str) -> NoSuchEntityException:
    return NoSuchEntityException(f"Policy {arn} does not exist or is not attachable.")


def check_policy_arn(arn: str) -> None:
    if _POLICY_ARN.fullmatch(arn) is None:
        raise InvalidInputException(f"ARN {arn} is not valid.")


# Condition values.


def identity_values(identity: UserRecord | RoleRecord) -> Values:
    return {**resource_tag_values(identity.tags), **boundary_values(identity.boundary)}


def resource_tag_values(tags: Tags) -> Values:
    return {**_by_tag_key("aws:ResourceTag", tags), **_by_tag_key("iam:ResourceTag", tags)}


def request_tag_values(tags: Tags) -> Values:
    return {**_by_tag_key("aws:RequestTag", tags), **tag_key_values(key for key, _ in tags)}


def tag_key_values(keys: Iterable[str]) -> Values:
    return {("aws:TagKeys", ""): tuple(keys)}


def boundary_values(arn: str | None) -> Values:
    return {("iam:PermissionsBoundary", ""): (arn,)} if arn else NO_VALUES


def attachment_values(arn: str) -> Values:
    return {("iam:PolicyARN", ""): (arn,)}


def _by_tag_key(condition_key: str, tags: Tags) -> Values:
    """A managed policy's tag keys may differ only in case, so one condition key may have several values."""
    found: dict[tuple[str, str], tuple[str, ...]] = {}
    for key, value in tags:
        at = (condition_key, fold(key))
        found[at] = (*found.get(at, ()), value)
    return found
