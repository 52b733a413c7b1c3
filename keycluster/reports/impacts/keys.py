"""The impact of destructive steps on keys, aliases, grants and key stores. `key` is an id or an ARN."""

import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from keycluster.client import errors
from keycluster.client.key_client import RegionOperations
from keycluster.cluster.wire.access import DENIED
from keycluster.cluster.wire.operations import GrantListEntry, KeyMetadata
from keycluster.reports import last_use
from keycluster.reports.command_lines import command
from keycluster.reports.impacts import PERMANENT, Impact, restoring, reversible
from keycluster.reports.last_use import if_allowed
from keycluster.reports.recent_calls import SECONDS_DEFAULT, RecentCalls, calls_after_alias_move

CALLERS_SHOWN_MAX: Final = 20
_CIPHERTEXTS_LOST: Final = "Then nothing that it has encrypted can be decrypted with it."
_LOSSES: Final = {
    "SIGN_VERIFY": "Then it signs nothing, and only a saved copy of its public key verifies its signatures.",
    "GENERATE_VERIFY_MAC": "Then none of its MACs can be verified with it.",
    "KEY_AGREEMENT": "Then none of its shared secrets can be derived with it.",
    "ENCAPSULATE_DECAPSULATE": "Then none of its shared secrets can be decapsulated with it.",
}


async def described(client: RegionOperations, key: str) -> KeyMetadata | None:
    found = await if_allowed(client.describe_key(key_id=key))
    return found.key_metadata if found else None


def other_regions(metadata: KeyMetadata | None) -> tuple[str, ...]:
    related = metadata.multi_region_configuration if metadata else None
    if metadata is None or related is None:
        return ()
    keys = (related.primary_key, *(related.replica_keys or ()))
    return tuple(each.region or "" for each in keys if each is not None and each.arn != metadata.arn)


def _unaffected_regions(metadata: KeyMetadata | None) -> tuple[str, ...]:
    regions = other_regions(metadata)
    return (
        (f"The related keys in {', '.join(regions)} have the same material, and aren't affected.",) if regions else ()
    )


async def disable(client: RegionOperations, key: str) -> Impact:
    metadata = await described(client, key)
    state = metadata and metadata.key_state
    impact = Impact(
        target=f"key {key}",
        effect="Every node rejects all use of the key immediately, including decryption.",
        last_use=await last_use.of_key(client, key),
        undo="Enable the key.",
        undo_command=command("key enable", key),
        risks=_unaffected_regions(metadata),
        state=state,
    )
    if state == "Unavailable":  # A disconnected key store hides whether its key is enabled.
        return replace(impact, undo="Enable the key, if it is enabled now.", undo_command="")
    return reversible(impact, is_change=state == "Enabled" if metadata else None, needs="kms:DescribeKey")


async def schedule_deletion(client: RegionOperations, key: str, days: int) -> Impact:
    metadata = await described(client, key)
    related, usage = metadata and metadata.multi_region_configuration, (metadata and metadata.key_usage) or ""
    when = time.strftime("on %Y-%m-%d at about %H:%M UTC", time.gmtime(time.time() + days * last_use.DAY_S))
    when = f"in {days} days, {when}"
    if related and related.multi_region_key_type == "PRIMARY" and related.replica_keys:
        regions = ", ".join(each.region or "" for each in related.replica_keys)
        when = f"{days} days after the last of its replicas ({regions}) is deleted, which this step doesn't schedule"
    elif metadata is None:
        when += ", or later if it has replicas"
    state, undo = metadata and metadata.key_state, "Cancel the deletion within the waiting period"
    is_known = state in ("Enabled", "Disabled", "PendingImport")
    return Impact(
        target=f"key {key}",
        effect=f"The key stops working immediately. It is destroyed {when}. {_LOSSES.get(usage, _CIPHERTEXTS_LOST)}",
        last_use=await last_use.of_key(client, key),
        undo=f"{undo}." if is_known else f"{undo}, with `keycluster key cancel-deletion`. The key then stays disabled.",
        undo_command=command("key cancel-deletion", key, enable=state == "Enabled") if is_known else "",
        risks=_unaffected_regions(metadata),
        state=state,
    )


async def delete_material(client: RegionOperations, key: str, material_id: str | None = None) -> Impact:
    metadata, listed = await described(client, key), None
    if material_id or (metadata and metadata.current_key_material_id):
        listed = await if_allowed(client.list_key_materials(key_id=key))
    wanted = material_id or (metadata and metadata.current_key_material_id)
    material = next((each for each in (listed.materials if listed else ()) if each.key_material_id == wanted), None)
    expires = "WHEN"
    if (known := material if wanted else metadata) is not None:  # The key's own date is its materials' earliest.
        expires = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(known.valid_to)) if known.valid_to else "never"
    is_new = material is not None and material.key_material_state == "PENDING_ROTATION"
    is_disabled = metadata is not None and metadata.key_state == "Disabled" and not is_new
    return Impact(
        target=f"material {material_id} of key {key}" if material_id else f"key {key}",
        effect="The key is unusable without the material, unless that is only pending rotation.",
        last_use=await last_use.of_key(client, key),
        undo="Import the same material again. Without your own copy, its ciphertexts are lost."
        + (" The import enables the key, so disable it again." if is_disabled else ""),
        undo_command="" if is_disabled else command("key import", key, "material.bin", expires=expires, new=is_new),
    )


async def disable_rotation(client: RegionOperations, key: str) -> Impact:
    status = await if_allowed(client.get_key_rotation_status(key_id=key))
    days = status and status.rotation_period_in_days
    impact = Impact(
        target=f"key {key}",
        effect="The key keeps its current material until it is rotated on demand.",
        last_use=await last_use.of_key(client, key),
        undo="Turn automatic rotation on.",
        undo_command=command("key enable-rotation", key, days=days),
        state=days,
    )
    is_on = bool(status.key_rotation_enabled) if status else None
    return reversible(impact, is_change=is_on, needs="kms:GetKeyRotationStatus")


async def replace_policy(client: RegionOperations, key: str) -> Impact:
    found = await if_allowed(client.get_key_policy(key_id=key))
    impact = Impact(
        target=f"key {key}",
        effect="The new policy replaces the current one immediately.",
        last_use=await last_use.of_key(client, key),
        state=found and found.policy,
    )
    return restoring(impact, found.policy if found else None, lambda file: command("key put-policy", key, file))


async def untag(client: RegionOperations, key: str, names: Sequence[str]) -> Impact:
    listed = await if_allowed(client.list_resource_tags(key_id=key))
    pairs = [f"{tag.tag_key}={tag.tag_value}" for tag in listed.tags if tag.tag_key in names] if listed else []
    return Impact(
        target=f"tag {', '.join(names)} of key {key}",
        effect="Policies with a condition on the tag may allow or deny other requests than before.",
        last_use=await last_use.of_key(client, key),
        undo="The key has no such tag." if listed and not pairs else "Add the tag again.",
        undo_command=command("key tag", key, *pairs) if pairs and not any("=" in name for name in names) else "",
        state=pairs,
    )


async def change_alias(
    client: RegionOperations,
    alias: str,
    *,
    to: str | None,
    checks_callers: bool = True,
    seconds: float = SECONDS_DEFAULT,
) -> Impact:
    """Describes moving an alias to another key or, if `to` is None, deleting it. Checking the callers takes seconds."""
    metadata = await described(client, alias)
    key, verb = metadata and metadata.key_id, "create" if to is None else "update"
    is_doomed = metadata is not None and metadata.key_state in ("PendingDeletion", "PendingReplicaDeletion")
    effect = f"Requests that name {alias} fail. The key itself stays."
    risks: tuple[str, ...] = ()
    omissions: tuple[str, ...] = ()
    if to is not None:
        effect = (
            f"Requests that name {alias} use key {to}. A Decrypt that names it fails for the old key's ciphertexts."
        )
        new = await described(client, to)
        if new and not new.enabled:
            risks = (f"Key {to} is in the state {new.key_state}, so requests that name the alias will fail.",)
        if checks_callers:
            calls = RecentCalls(unavailable="that needs kms:DescribeKey on both keys")
            if metadata and metadata.arn and new and new.arn:
                calls = await calls_after_alias_move(
                    client, alias, old_arn=metadata.arn, new_arn=new.arn, seconds=seconds
                )
            if calls.unavailable is None:
                checked = f"Recent uses of the old key ({calls.checked:,}) were checked, without session policies."
                effect = " ".join((effect, checked, *calls.omissions, calls.completeness))
            omissions = calls.unchecked
            risks += tuple(_denied_callers(calls, old_arn=metadata.arn if metadata else None))
    return Impact(
        target=f"{alias}, which names key {key}" if key else alias,
        effect=effect,
        last_use=await last_use.of_key(client, key) if key else last_use.unknown("needs kms:DescribeKey"),
        undo=f"Point the alias to its old key{', once that is no longer pending deletion' * is_doomed}.",
        undo_command=command(f"alias {verb}", alias, key) if key and not is_doomed else "",
        risks=risks,
        omissions=omissions,
        state=key,
    )


def _denied_callers(calls: RecentCalls, *, old_arn: str | None) -> Iterator[str]:
    """Yields a warning for each caller that the move of an alias cuts off, and one if calls weren't checked.

    They have no counts or times, because the console asks for another confirmation whenever the warnings change.

    The callers are the old key's of the last 30 days. One also counts if it could no longer decrypt old data, because
    its policy tests `kms:ResourceAliases`. Another account's policies can't be read, so its callers always might be
    denied. So might callers whose conditions compare the key's tags with the request or the caller, unless both keys
    have the same tags.
    """
    if calls.unavailable is not None:
        yield f"Callers' permissions on the new key weren't checked: {calls.unavailable.rstrip('.')}."
    if calls.omissions:
        yield "Some recent calls weren't checked, so further callers may be denied."
    warnings = set()
    for each in calls.affected:
        verb = "would" if each.decision.access == DENIED else "might"
        key = "the new key, if it names the alias or reads new data"
        if each.key_arn == old_arn:
            key = "the old key, once that lacks the alias"
        warnings.add(f"{each.principal} {verb} be denied {each.action} on {key}.")
    yield from sorted(warnings)[:CALLERS_SHOWN_MAX]
    if len(warnings) > CALLERS_SHOWN_MAX:
        yield "Further callers would or might be denied. `keycluster key access` lists who can use each key."


async def revoke_grant(client: RegionOperations, key: str, grant_id: str) -> Impact:
    listed = await if_allowed(client.list_grants(key_id=key, grant_id=grant_id))
    if listed is not None and not listed.grants:
        raise errors.NotFoundException(f"Grant ID {grant_id} not found")
    grant = listed.grants[0] if listed else None
    is_off = (metadata := await described(client, key)) is not None and not metadata.enabled
    target = f"grant {grant_id}"
    if grant is not None:
        target += f" of {', '.join(grant.operations)} to {grant.grantee_principal or grant.grantee_service_principal}"
    return Impact(
        target=target,
        effect="The grantee loses this access immediately, unless a policy or another grant also gives it.",
        last_use=await last_use.of_key(client, key),
        undo=f"Create the grant again{', once the key is enabled' if is_off else ''}. It gets another id and token.",
        undo_command="" if grant is None or is_off else _creation_of(grant, key),
    )


def _creation_of(grant: GrantListEntry, key: str) -> str:
    """Returns the command that creates an equal grant, or "" if the command lacks an option for a part of it."""
    limits = grant.constraints
    if grant.grantee_service_principal or grant.retiring_service_principal or (limits and limits.source_arn):
        return ""
    exact, subset = (limits.encryption_context_equals, limits.encryption_context_subset) if limits else (None, None)
    pairs = exact or subset or {}
    if exact == {} or (exact and subset) or any("=" in name for name in pairs):
        return ""
    return command(
        "grant create",
        key,
        grant.grantee_principal,
        allow=",".join(grant.operations),
        name=grant.name,
        retired_by=grant.retiring_principal,
        context=[f"{name}={value}" for name, value in pairs.items()],
        exact_context=bool(exact),
    )


async def disconnect_store(client: RegionOperations, store_id: str) -> Impact:
    stores = await if_allowed(client.describe_custom_key_stores(custom_key_store_id=store_id))
    found = await if_allowed(
        client.search_keys(custom_key_store_id=store_id, brief=True, include_last_use=True, limit=1_000)
    )
    uses = [last_use.unknown("needs kms:ListKeys")]
    if found is not None:
        uses = [last_use.unknown("not all of its keys were searched")] if found.next_marker else []
        for key in found.keys:
            if key.last_use is None:
                uses.append(last_use.unknown("needs kms:GetKeyLastUsage"))
            elif key.last_use.timestamp:
                name = key.aliases[0] if key.aliases else key.key_id
                uses.append(last_use.LastUse(f"{key.last_use.operation} with {name}", key.last_use.timestamp))
    impact = Impact(
        target=f"key store {store_id}",
        effect="All keys in the key store become unavailable immediately.",
        last_use=last_use.latest(uses, otherwise="None, among the keys that you may describe"),
        used="key store",
        undo="Connect the key store.",
        undo_command=command("key-store connect", store_id),
    )
    is_change = (
        any(each.connection_state != "DISCONNECTED" for each in stores.custom_key_stores or ()) if stores else None
    )
    return reversible(impact, is_change=is_change, needs="kms:DescribeCustomKeyStores")


async def delete_store(client: RegionOperations, store_id: str) -> Impact:
    await if_allowed(client.describe_custom_key_stores(custom_key_store_id=store_id))
    return Impact(
        target=f"key store {store_id}",
        effect="The key store is deleted if it is disconnected and has no keys. Its HSM cluster stays.",
        undo=f"{PERMANENT} A new key store for the same cluster gets another id.",
    )
