"""The rows, commands and operations for instance profiles. From version 4 on.

Tools create one beside each role. A region has no instances, so a profile grants nothing, and a replay after a restore
has nothing to repeat. A profile refers to its role by unique id: if a replay deletes the role, the profile is empty.
"""

import re
from collections.abc import Iterator
from typing import ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    Footprint,
    SentBy,
    no_details,
    read,
    recorded_tags,
    size_only,
    write,
)
from keycluster.cluster.schema.iam.identities import RoleRecord, Tags, load_identity, load_role, user_row
from keycluster.cluster.schema.operation import iam_operation
from keycluster.cluster.schema.records import Record, StateReader, Table, decode_record, load
from keycluster.cluster.types import AccountId, ClusterTime

PROFILES_MAX: Final = 5_000  # Per account: one for each role.
PROFILE_NAME_CHARACTERS_MAX: Final = 128
PASS_ROLE: Final = "iam:PassRole"  # noqa: S105
PASSED_TO_INSTANCES: Final = {("iam:PassedToService", ""): ("ec2.amazonaws.com",)}
"""The action on the role that AddRoleToInstanceProfile needs too, and its condition value."""
PROFILE_ID_PREFIX: Final = "AIPA"
PROFILE_ID_PATTERN: Final = re.compile(r"AIPA[A-Z2-7]{17}", re.ASCII)


class InstanceProfileRecord(Record, frozen=True):
    account: AccountId
    name: str  # In its original case. Names that differ only in case are the same profile.
    path: str
    unique_id: str
    created: ClusterTime
    tags: Tags = ()
    role_id: str = ""  # The unique id of its role, if it has one.


profile_row = user_row


def role_profile_row(account: AccountId, role_id: str, name: str = "") -> bytes:
    """Returns a row key in ROLE_PROFILES or, without a profile's name, a role's prefix."""
    return f"{account}{role_id}{name.lower()}".encode()


def profile_arn(partition: str, profile: InstanceProfileRecord) -> str:
    return f"arn:{partition}:iam::{profile.account}:instance-profile{profile.path}{profile.name}"


def load_profile(state: StateReader, account: AccountId, name: str) -> InstanceProfileRecord | None:
    return load(state, Table.INSTANCE_PROFILES, profile_row(account, name), InstanceProfileRecord)


def role_in(state: StateReader, profile: InstanceProfileRecord) -> RoleRecord | None:
    identity = load_identity(state, profile.role_id) if profile.role_id else None
    return None if identity is None else load_role(state, identity.account, identity.name)


def profiles_of(
    state: StateReader, account: AccountId, *, after: str = "", limit: int
) -> Iterator[InstanceProfileRecord]:
    """Yields the account's profiles in order of lower-case name, starting after `after`."""
    begin = profile_row(account, after)
    for _, row in state.scan(Table.INSTANCE_PROFILES, prefix=account.encode(), after=begin, limit=limit):
        yield decode_record(row, InstanceProfileRecord)


def profiles_with(
    state: StateReader, role: RoleRecord, *, after: str = "", limit: int
) -> Iterator[InstanceProfileRecord]:
    """Like `profiles_of`, for the profiles that have this role."""
    prefix, begin = (role_profile_row(role.account, role.unique_id, name) for name in ("", after))
    for row, _ in state.scan(Table.ROLE_PROFILES, prefix=prefix, after=begin, limit=limit):
        if (profile := load_profile(state, role.account, row[len(prefix) :].decode())) is not None:
            yield profile


class CreateInstanceProfile(Body, frozen=True, tag=52):
    since: ClassVar[int] = features.INSTANCE_PROFILES.since

    profile: str
    path: str
    unique_id: str
    tags: Tags


class DeleteInstanceProfile(Body, frozen=True, tag=53):
    since: ClassVar[int] = features.INSTANCE_PROFILES.since

    profile: str


class AddRoleToInstanceProfile(Body, frozen=True, tag=54):
    since: ClassVar[int] = features.INSTANCE_PROFILES.since

    profile: str
    role: str


class RemoveRoleFromInstanceProfile(Body, frozen=True, tag=55):
    since: ClassVar[int] = features.INSTANCE_PROFILES.since

    profile: str
    role: str


class TagInstanceProfile(Body, frozen=True, tag=56):
    since: ClassVar[int] = features.INSTANCE_PROFILES.since

    profile: str
    tags: Tags


class UntagInstanceProfile(Body, frozen=True, tag=57):
    since: ClassVar[int] = features.INSTANCE_PROFILES.since

    profile: str
    tag_keys: tuple[str, ...]


_NOT_REPLAYED: Final = AfterRestore(Effect.NEITHER, has_steps=False)

DECLARATIONS: Final = (
    write(
        CreateInstanceProfile,
        iam_operation(
            "iam:CreateInstanceProfile",
            "Creates an instance profile, which grants nothing here.",
            notes="""
            Tools such as Ansible create an instance profile beside each role. Profiles are stored with their tags and
            at most one role, but a region has no instances. `keycluster iam role delete --all` removes a role from its
            profiles. After a restore, profiles are as they were in the backup.
            """,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=size_only,
        recorded={
            "instance_profile_name": lambda body: body.profile,
            "path": lambda body: body.path,
            "tags": lambda body: recorded_tags(body.tags),
        },
        resources=(),
        details=no_details,
        restore=_NOT_REPLAYED,
    ),
    read(
        iam_operation("iam:GetInstanceProfile", "Describes an instance profile, with its role."),
        recorded=("instance_profile_name",),
        resources=(),
    ),
    read(
        iam_operation("iam:ListInstanceProfiles", "Lists the account's instance profiles (paginated)."),
        recorded=("path_prefix", "marker", "max_items"),
        resources=(),
    ),
    read(
        iam_operation("iam:ListInstanceProfilesForRole", "Lists the instance profiles that have a role (paginated)."),
        recorded=("role_name", "marker", "max_items"),
        resources=("role_name",),
    ),
    write(
        DeleteInstanceProfile,
        iam_operation("iam:DeleteInstanceProfile", "Deletes an instance profile that has no role."),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(instance_profile=body.profile),
        recorded={"instance_profile_name": lambda body: body.profile},
        resources=(),
        details=no_details,
        restore=_NOT_REPLAYED,
    ),
    write(
        AddRoleToInstanceProfile,
        iam_operation("iam:AddRoleToInstanceProfile", "Puts a role into an empty profile. Also needs `iam:PassRole`."),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(role=body.role, instance_profile=body.profile),
        recorded={"instance_profile_name": lambda body: body.profile, "role_name": lambda body: body.role},
        resources=("role_name",),
        details=no_details,
        restore=_NOT_REPLAYED,
    ),
    write(
        RemoveRoleFromInstanceProfile,
        iam_operation("iam:RemoveRoleFromInstanceProfile", "Removes the role from an instance profile."),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(role=body.role, instance_profile=body.profile),
        recorded={"instance_profile_name": lambda body: body.profile, "role_name": lambda body: body.role},
        resources=("role_name",),
        details=no_details,
        restore=_NOT_REPLAYED,
    ),
    write(
        TagInstanceProfile,
        iam_operation("iam:TagInstanceProfile", "Adds or replaces an instance profile's tags."),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(instance_profile=body.profile),
        recorded={"instance_profile_name": lambda body: body.profile, "tags": lambda body: recorded_tags(body.tags)},
        resources=(),
        details=no_details,
        restore=_NOT_REPLAYED,
    ),
    write(
        UntagInstanceProfile,
        iam_operation("iam:UntagInstanceProfile", "Removes tags from an instance profile."),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(instance_profile=body.profile),
        recorded={"instance_profile_name": lambda body: body.profile, "tag_keys": lambda body: body.tag_keys},
        resources=(),
        details=no_details,
        restore=_NOT_REPLAYED,
    ),
    read(
        iam_operation("iam:ListInstanceProfileTags", "Lists an instance profile's tags (paginated)."),
        recorded=("instance_profile_name", "marker", "max_items"),
        resources=(),
    ),
)
