"""The impact of destructive steps on users, groups, roles, their policies and their credentials.

`kind` is `user`, `group` or `role`.
"""

from typing import Any

from keycluster.client import last_use
from keycluster.client.command_lines import command
from keycluster.client.impacts import PERMANENT, Impact
from keycluster.client.key_client import KeyClient
from keycluster.client.last_use import LastUse, if_allowed

_LOSES_DENY = "A Deny in it stops applying too."


async def _read(client: KeyClient, operation: str, kind: str, name: str, **fields: object) -> Any:
    return await if_allowed(getattr(client.iam, operation.format(kind))(**{f"{kind}_name": name}, **fields))


async def _last_use(client: KeyClient, kind: str, name: str) -> LastUse:
    if kind == "group":
        return last_use.unknown("only its users' access keys record one")
    return await (last_use.of_user(client, name) if kind == "user" else last_use.in_trail(client, f"role/{name}"))


async def delete_holder(client: KeyClient, kind: str, name: str, *, with_parts: bool = False) -> Impact:
    found = await _read(client, "get_{}", kind, name)
    parts = {"user": "policies, access keys and group memberships", "group": "policies and users", "role": "policies"}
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


async def leave_group(client: KeyClient, *, user: str, group: str) -> Impact:
    await _read(client, "get_{}", "group", group, max_items=1)
    return Impact(
        target=f"user {user} in group {group}",
        effect="The group's policies stop applying to the user immediately, including any Deny.",
        last_use=await last_use.of_user(client, user),
        used="user",
        undo="Add the user to the group.",
        undo_command=command("iam group add", group, user=user),
    )


async def delete_inline_policy(client: KeyClient, kind: str, name: str, *, policy: str) -> Impact:
    found = await _read(client, "get_{}_policy", kind, name, policy_name=policy)
    return Impact(
        target=f"policy {policy} of {kind} {name}",
        effect=f"The policy stops applying to {name} immediately. {_LOSES_DENY}",
        last_use=await _last_use(client, kind, name),
        used=kind,
        undo="Put the previous policy back." if found else "Put your own copy of the policy back.",
        undo_command=command("iam policy put", policy, **{kind: name}, document="policy.json"),
        previous=found.policy_document if found else "",
        state=found and found.policy_document,
    )


async def replace_trust_policy(client: KeyClient, role: str) -> Impact:
    found = await _read(client, "get_{}", "role", role)
    return Impact(
        target=f"role {role}",
        effect="Only the principals in the new trust policy can assume the role. Current sessions stay valid.",
        last_use=await _last_use(client, "role", role),
        used="role",
        undo="Put the previous trust policy back.",
        undo_command=command("iam role trust", role, trust_policy="policy.json"),
        previous=found.role.assume_role_policy_document if found else "",
    )


async def detach_policy(client: KeyClient, kind: str, name: str, *, arn: str) -> Impact:
    await if_allowed(client.iam.get_policy(policy_arn=arn))
    return Impact(
        target=f"policy {arn} of {kind} {name}",
        effect=f"The policy stops applying to {name} immediately. {_LOSES_DENY}",
        last_use=await _last_use(client, kind, name),
        used=kind,
        undo="Attach the policy.",
        undo_command=command("iam managed-policy attach", arn, **{kind: name}),
    )


async def delete_managed_policy(client: KeyClient, arn: str, *, version: str | None) -> Impact:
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


async def replace_managed_policy(client: KeyClient, arn: str) -> Impact:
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


async def end_access_key(client: KeyClient, access_key_id: str, *, user: str | None, is_deleted: bool) -> Impact:
    return Impact(
        target=f"access key {access_key_id}" + (f" of user {user}" if user else ""),
        effect="The access key and the sessions that it has started stop working immediately.",
        last_use=await last_use.of_access_key(client, access_key_id),
        used="access key",
        undo=f"{PERMANENT} To keep that choice, deactivate the access key instead."
        if is_deleted
        else "Activate the access key. Its sessions stay revoked.",
        undo_command="" if is_deleted else command("iam access-key activate", access_key_id, user=user),
    )


async def revoke_sessions(client: KeyClient, *, session: str | None, role: str | None) -> Impact:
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
