"""The impact of destructive steps on users, groups, roles, their policies and their credentials.

`kind` is `user`, `group` or `role`.
"""

from typing import Any

from keycluster.client import errors
from keycluster.client.key_client import RegionOperations
from keycluster.reports import last_use
from keycluster.reports.command_lines import command
from keycluster.reports.impacts import PERMANENT, Impact, restoring, reversible
from keycluster.reports.last_use import LastUse, if_allowed

_LOSES_DENY = "A Deny in it stops applying too."


async def _read(client: RegionOperations, operation: str, kind: str, name: str, **fields: object) -> Any:
    return await if_allowed(getattr(client.iam, operation.format(kind))(**{f"{kind}_name": name}, **fields))


async def _listed(client: RegionOperations, operation: str, field: str, **fields: object) -> list[Any] | None:
    """Returns the entries of all pages of a list operation, or None if the caller may not call it."""

    async def entries() -> list[Any]:
        pages = client.paginate(getattr(client.iam, operation), **fields)
        return [each async for page in pages for each in getattr(page, field)]

    return await if_allowed(entries())


async def _last_use(client: RegionOperations, kind: str, name: str) -> LastUse:
    if kind == "group":
        return last_use.unknown("only its users' access keys record one")
    return await (last_use.of_user(client, name) if kind == "user" else last_use.in_trail(client, f"role/{name}"))


async def delete_holder(client: RegionOperations, kind: str, name: str, *, with_parts: bool = False) -> Impact:
    found = await _read(client, "get_{}", kind, name)
    parts = {
        "user": "policies, access keys and group memberships",
        "group": "policies and users",
        "role": "policies and memberships in instance profiles",
    }
    fate = "are removed too" if with_parts else "must be removed first"
    return Impact(
        target=f"{kind} {name}",
        effect=f"The {kind} is deleted{', and its sessions are revoked' if kind == 'role' else ''}. "
        f"Its {parts[kind]} {fate}.",
        last_use=await _last_use(client, kind, name),
        used=kind,
        undo=PERMANENT
        if kind == "group"
        else f"{PERMANENT} Key policies and grants that name the {kind} don't apply to a new one with its name.",
        state=found and getattr(getattr(found, kind), f"{kind}_id"),
    )


async def leave_group(client: RegionOperations, *, user: str, group: str) -> Impact:
    await _read(client, "get_{}", "group", group, max_items=1)
    groups = await _listed(client, "list_groups_for_user", "groups", user_name=user)
    is_member = None if groups is None else any(each.group_name.lower() == group.lower() for each in groups)
    impact = Impact(
        target=f"user {user} in group {group}",
        effect="The group's policies stop applying to the user immediately, including any Deny.",
        last_use=await last_use.of_user(client, user),
        used="user",
        undo="Add the user to the group.",
        undo_command=command("iam group add", group, user=user),
    )
    return reversible(impact, is_change=is_member, needs="iam:ListGroupsForUser")


async def delete_inline_policy(client: RegionOperations, kind: str, name: str, *, policy: str) -> Impact:
    found = await _read(client, "get_{}_policy", kind, name, policy_name=policy)
    previous = found and found.policy_document
    impact = Impact(
        target=f"policy {policy} of {kind} {name}",
        effect=f"The policy stops applying to {name} immediately. {_LOSES_DENY}",
        last_use=await _last_use(client, kind, name),
        used=kind,
        state=previous,
    )
    return restoring(impact, previous, lambda file: command("iam policy put", policy, **{kind: name}, document=file))


async def replace_trust_policy(client: RegionOperations, role: str) -> Impact:
    found = await _read(client, "get_{}", "role", role)
    impact = Impact(
        target=f"role {role}",
        effect="Only the principals in the new trust policy can assume the role. Current sessions stay valid.",
        last_use=await _last_use(client, "role", role),
        used="role",
    )
    previous = found and found.role.assume_role_policy_document
    return restoring(impact, previous, lambda file: command("iam role trust", role, trust_policy=file))


async def detach_policy(client: RegionOperations, kind: str, name: str, *, arn: str) -> Impact:
    found = await if_allowed(client.iam.get_policy(policy_arn=arn))
    attached = await _listed(client, f"list_attached_{kind}_policies", "attached_policies", **{f"{kind}_name": name})
    spelt = (found.policy.arn if found else arn).lower()
    if attached is not None and all(each.policy_arn.lower() != spelt for each in attached):
        raise errors.NoSuchEntityException(f"Policy {arn} is not attached to {kind} {name}.")
    impact = Impact(
        target=f"policy {arn} of {kind} {name}",
        effect=f"The policy stops applying to {name} immediately. {_LOSES_DENY}",
        last_use=await _last_use(client, kind, name),
        used=kind,
        undo="Attach the policy.",
        undo_command=command("iam managed-policy attach", arn, **{kind: name}),
    )
    is_change = None if attached is None else True
    return reversible(impact, is_change=is_change, needs=f"iam:ListAttached{kind.capitalize()}Policies")


async def delete_managed_policy(client: RegionOperations, arn: str, *, version: str | None) -> Impact:
    """Describes deleting a policy, or only one of its versions."""
    found = await if_allowed(client.iam.get_policy(policy_arn=arn))
    shown = version or (found and found.policy.default_version_id)
    document = await if_allowed(client.iam.get_policy_version(policy_arn=arn, version_id=shown)) if shown else None
    count = 0 if found is None or version else found.policy.attachment_count
    return Impact(
        target=f"version {version} of policy {arn}" if version else f"policy {arn}",
        effect="The version is deleted, unless it is in effect." if version else "The policy is deleted.",
        undo=f"{PERMANENT} Its document can be stored again.",
        previous=(document and document.policy_version.document) or "",
        risks=(f"The policy is attached to {count:,} of the account's users, groups and roles.",) if count else (),
    )


async def replace_managed_policy(client: RegionOperations, arn: str) -> Impact:
    """Describes putting another version of a policy into effect."""
    found = await if_allowed(client.iam.get_policy(policy_arn=arn))
    version, count = (found.policy.default_version_id, found.policy.attachment_count) if found else (None, 0)
    return Impact(
        target=f"policy {arn}",
        effect="The new version applies immediately, wherever the policy is attached or is a boundary.",
        undo="Put the previous version into effect.",
        undo_command=command("iam managed-policy set-default", arn, version) if version else "",
        risks=(f"The policy is attached to {count:,} of the account's users, groups and roles.",) if count else (),
    )


async def end_access_key(client: RegionOperations, access_key_id: str, *, user: str | None, is_deleted: bool) -> Impact:
    listed = await _listed(client, "list_access_keys", "access_key_metadata", user_name=user)
    key = next((each for each in listed or () if each.access_key_id == access_key_id), None)
    if listed is not None and key is None:
        owner = f"User {user}" if user else "The caller"
        raise errors.NoSuchEntityException(f"{owner} has no access key {access_key_id}.")
    impact = Impact(
        target=f"access key {access_key_id}" + (f" of user {user}" if user else ""),
        effect="The access key and the sessions that it has started stop working immediately.",
        last_use=await last_use.of_access_key(client, access_key_id),
        used="access key",
        undo=f"{PERMANENT} To keep that choice, deactivate the access key instead."
        if is_deleted
        else "Activate the access key. Its sessions stay revoked.",
        undo_command="" if is_deleted else command("iam access-key activate", access_key_id, user=user),
    )
    if is_deleted:
        return impact
    return reversible(impact, is_change=key and key.status == "Active", needs="iam:ListAccessKeys")


async def revoke_sessions(client: RegionOperations, *, session: str | None, role: str | None) -> Impact:
    """Describes revoking one session, or else all sessions of a role."""
    if role:
        await _read(client, "get_{}", "role", role)
    return Impact(
        target=f"session {session}" if session else f"all current sessions of role {role}",
        effect="The credentials, and all sessions chained from them, stop working immediately.",
        last_use=await last_use.in_trail(client, session or f"role/{role}"),
        used="session" if session else "role",
        undo=f"{PERMANENT} New sessions can still be started.",
    )
