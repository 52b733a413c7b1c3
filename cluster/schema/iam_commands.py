"""The commands on managed policies, groups, permissions boundaries and IAM's tags, and those that update a user or
role. From version 3 on, with tags 16 to 31 and 37 to 51.
"""

from typing import ClassVar

from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.identities import Tags
from keycluster.cluster.schema.managed_policies import SINCE


class CreatePolicy(Body, frozen=True, tag=16):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:CreatePolicy"

    policy_name: str
    path: str
    unique_id: str
    document: str
    description: str
    tags: Tags


class DeletePolicy(Body, frozen=True, tag=17):
    since: ClassVar[int] = SINCE
    operation: ClassVar[str] = "iam:DeletePolicy"

    policy_arn: str


class CreatePolicyVersion(Body, frozen=True, tag=18):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:CreatePolicyVersion"

    policy_arn: str
    document: str
    set_as_default: bool


class DeletePolicyVersion(Body, frozen=True, tag=19):
    since: ClassVar[int] = SINCE
    operation: ClassVar[str] = "iam:DeletePolicyVersion"

    policy_arn: str
    version_id: str


class SetDefaultPolicyVersion(Body, frozen=True, tag=20):
    since: ClassVar[int] = SINCE
    operation: ClassVar[str] = "iam:SetDefaultPolicyVersion"

    policy_arn: str
    version_id: str
    document: str  # The version's document as the proposer read it, for the audit record. `apply` checks it.


class TagPolicy(Body, frozen=True, tag=21):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:TagPolicy"

    policy_arn: str
    tags: Tags


class UntagPolicy(Body, frozen=True, tag=22):
    since: ClassVar[int] = SINCE
    operation: ClassVar[str] = "iam:UntagPolicy"

    policy_arn: str
    tag_keys: tuple[str, ...]


class AttachUserPolicy(Body, frozen=True, tag=23):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:AttachUserPolicy"

    user: str
    policy_arn: str


class DetachUserPolicy(Body, frozen=True, tag=24):
    since: ClassVar[int] = SINCE
    operation: ClassVar[str] = "iam:DetachUserPolicy"

    user: str
    policy_arn: str


class AttachRolePolicy(Body, frozen=True, tag=25):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:AttachRolePolicy"

    role: str
    policy_arn: str


class DetachRolePolicy(Body, frozen=True, tag=26):
    since: ClassVar[int] = SINCE
    operation: ClassVar[str] = "iam:DetachRolePolicy"

    role: str
    policy_arn: str


class AttachGroupPolicy(Body, frozen=True, tag=27):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:AttachGroupPolicy"

    group: str
    policy_arn: str


class DetachGroupPolicy(Body, frozen=True, tag=28):
    since: ClassVar[int] = SINCE
    operation: ClassVar[str] = "iam:DetachGroupPolicy"

    group: str
    policy_arn: str


class PutUserPermissionsBoundary(Body, frozen=True, tag=29):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:PutUserPermissionsBoundary"

    user: str
    permissions_boundary: str


class DeleteUserPermissionsBoundary(Body, frozen=True, tag=30):
    since: ClassVar[int] = SINCE
    operation: ClassVar[str] = "iam:DeleteUserPermissionsBoundary"

    user: str


class TagUser(Body, frozen=True, tag=31):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:TagUser"

    user: str
    tags: Tags


class UntagUser(Body, frozen=True, tag=37):
    since: ClassVar[int] = SINCE
    operation: ClassVar[str] = "iam:UntagUser"

    user: str
    tag_keys: tuple[str, ...]


class PutRolePermissionsBoundary(Body, frozen=True, tag=38):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:PutRolePermissionsBoundary"

    role: str
    permissions_boundary: str


class DeleteRolePermissionsBoundary(Body, frozen=True, tag=39):
    since: ClassVar[int] = SINCE
    operation: ClassVar[str] = "iam:DeleteRolePermissionsBoundary"

    role: str


class TagRole(Body, frozen=True, tag=40):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:TagRole"

    role: str
    tags: Tags


class UntagRole(Body, frozen=True, tag=41):
    since: ClassVar[int] = SINCE
    operation: ClassVar[str] = "iam:UntagRole"

    role: str
    tag_keys: tuple[str, ...]


class UpdateUser(Body, frozen=True, tag=42):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:UpdateUser"

    user: str
    new_user_name: str | None
    new_path: str | None
    unique_id: str  # The id that the proposer found under the name, for the audit record. `apply` checks it.


class UpdateRole(Body, frozen=True, tag=43):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:UpdateRole"

    role: str
    description: str | None
    session_seconds_max: int | None


class UpdateRoleDescription(Body, frozen=True, tag=44):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:UpdateRoleDescription"

    role: str
    description: str


class CreateGroup(Body, frozen=True, tag=45):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:CreateGroup"

    group: str
    path: str
    unique_id: str


class DeleteGroup(Body, frozen=True, tag=46):
    since: ClassVar[int] = SINCE
    operation: ClassVar[str] = "iam:DeleteGroup"

    group: str


class UpdateGroup(Body, frozen=True, tag=47):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:UpdateGroup"

    group: str
    new_group_name: str | None
    new_path: str | None
    unique_id: str  # The id that the proposer found under the name, for the audit record. `apply` checks it.


class AddUserToGroup(Body, frozen=True, tag=48):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:AddUserToGroup"

    group: str
    user: str


class RemoveUserFromGroup(Body, frozen=True, tag=49):
    since: ClassVar[int] = SINCE
    operation: ClassVar[str] = "iam:RemoveUserFromGroup"

    group: str
    user: str


class PutGroupPolicy(Body, frozen=True, tag=50):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:PutGroupPolicy"

    group: str
    policy_name: str
    document: str


class DeleteGroupPolicy(Body, frozen=True, tag=51):
    since: ClassVar[int] = SINCE
    operation: ClassVar[str] = "iam:DeleteGroupPolicy"

    group: str
    policy_name: str
