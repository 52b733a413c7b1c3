"""Request handlers for instance profiles."""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema.iam.identities import RoleRecord
from keycluster.cluster.schema.iam.instance_profiles import (
    PROFILE_ID_PREFIX,
    AddRoleToInstanceProfile,
    CreateInstanceProfile,
    DeleteInstanceProfile,
    InstanceProfileRecord,
    RemoveRoleFromInstanceProfile,
    TagInstanceProfile,
    UntagInstanceProfile,
    profiles_of,
    profiles_with,
    role_in,
)
from keycluster.cluster.state_machine.iam.descriptions import profile_description
from keycluster.cluster.state_machine.iam.tag_rules import stored_tags
from keycluster.cluster.wire import iam
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.handlers.iam.pages import (
    PageRequest,
    characters_of,
    tag_characters,
    tags_page,
    weighed_page,
)
from keycluster.node.kms.serving.handlers.iam.targets import find_role, partition_of, targets_of
from keycluster.node.kms.upkeep.identity.access_keys import generate_id

_Entry = tuple[InstanceProfileRecord, RoleRecord | None]


def create_profile(call: Invocation, request: iam.CreateInstanceProfileRequest) -> CreateInstanceProfile:
    unique_id = generate_id(PROFILE_ID_PREFIX, call.node.entropy)
    return CreateInstanceProfile(
        request.instance_profile_name, request.path or "/", unique_id, stored_tags(request.tags)
    )


def delete_profile(call: Invocation, request: iam.DeleteInstanceProfileRequest) -> DeleteInstanceProfile:
    return DeleteInstanceProfile(request.instance_profile_name)


def add_role(call: Invocation, request: iam.AddRoleToInstanceProfileRequest) -> AddRoleToInstanceProfile:
    return AddRoleToInstanceProfile(request.instance_profile_name, request.role_name)


def remove_role(call: Invocation, request: iam.RemoveRoleFromInstanceProfileRequest) -> RemoveRoleFromInstanceProfile:
    return RemoveRoleFromInstanceProfile(request.instance_profile_name, request.role_name)


def tag_profile(call: Invocation, request: iam.TagInstanceProfileRequest) -> TagInstanceProfile:
    return TagInstanceProfile(request.instance_profile_name, stored_tags(request.tags))


def untag_profile(call: Invocation, request: iam.UntagInstanceProfileRequest) -> UntagInstanceProfile:
    return UntagInstanceProfile(request.instance_profile_name, request.tag_keys)


def get_profile(call: Invocation, request: iam.GetInstanceProfileRequest) -> iam.GetInstanceProfileResponse:
    view, profile = call.node.view, targets_of(call).instance_profile(request.instance_profile_name)
    described = profile_description(view, partition_of(call), profile, role_in(view, profile))
    return iam.GetInstanceProfileResponse(instance_profile=described)


def list_tags(call: Invocation, request: iam.ListInstanceProfileTagsRequest) -> iam.ListInstanceProfileTagsResponse:
    tags, marker = tags_page(targets_of(call).instance_profile(request.instance_profile_name).tags, request)
    return iam.ListInstanceProfileTagsResponse(tags=tags, is_truncated=marker is not None, marker=marker)


def list_profiles(call: Invocation, request: iam.ListInstanceProfilesRequest) -> iam.ListInstanceProfilesResponse:
    call.authorise_on(targets_of(call).arn("instance-profile/"))
    found, marker = _page(call, partial(profiles_of, call.node.view, call.caller.account), request)
    shown = tuple(profile for profile in found if profile.path.startswith(request.path_prefix or "/"))
    return iam.ListInstanceProfilesResponse(instance_profiles=shown, is_truncated=marker is not None, marker=marker)


def list_profiles_for_role(
    call: Invocation, request: iam.ListInstanceProfilesForRoleRequest
) -> iam.ListInstanceProfilesForRoleResponse:
    found, marker = _page(call, partial(profiles_with, call.node.view, find_role(call, request.role_name)), request)
    return iam.ListInstanceProfilesForRoleResponse(
        instance_profiles=found, is_truncated=marker is not None, marker=marker
    )


def _page(
    call: Invocation, read: Callable[..., Iterable[InstanceProfileRecord]], request: PageRequest
) -> tuple[tuple[iam.InstanceProfile, ...], str | None]:
    view, partition = call.node.view, partition_of(call)

    def entries(*, after: str, limit: int) -> Iterator[tuple[str, _Entry]]:
        return ((profile.name, (profile, role_in(view, profile))) for profile in read(after=after, limit=limit))

    page, marker = weighed_page(entries, request, _characters)
    return tuple(profile_description(view, partition, replace(one, tags=()), role) for _, (one, role) in page), marker


def _characters(entry: _Entry) -> int:
    profile, role = entry
    return tag_characters(profile.tags) // 8 + (0 if role is None else characters_of(role))


HANDLERS: Final[dict[str, Handler]] = {
    "iam:CreateInstanceProfile": create_profile,
    "iam:GetInstanceProfile": get_profile,
    "iam:ListInstanceProfiles": list_profiles,
    "iam:ListInstanceProfilesForRole": list_profiles_for_role,
    "iam:DeleteInstanceProfile": delete_profile,
    "iam:AddRoleToInstanceProfile": add_role,
    "iam:RemoveRoleFromInstanceProfile": remove_role,
    "iam:TagInstanceProfile": tag_profile,
    "iam:UntagInstanceProfile": untag_profile,
    "iam:ListInstanceProfileTags": list_tags,
}
