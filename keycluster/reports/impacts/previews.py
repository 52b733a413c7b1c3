"""Asks the region what a step would change, by a dry run of the step's own code."""

import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

from keycluster.client import errors
from keycluster.client.dry_run import DryRun, NotSimulated
from keycluster.client.key_client import RegionOperations
from keycluster.cluster.wire.key_materials import KeyMaterial
from keycluster.reports.impacts import NO_CHANGE, Impact

NO_EFFECT: Final = "None: the region is already as this would leave it."
NEEDS_APPROVAL: Final = "The region's officers must approve this."

type _Facts = dict[str, str]
type _Reader = Callable[[RegionOperations, Any], Awaitable[_Facts]]


class Difference(NamedTuple):
    label: str
    before: str
    after: str


@dataclass(frozen=True, slots=True)
class Preview:
    is_change: bool = True
    differences: tuple[Difference, ...] = ()
    """Those that the caller may read. An empty list doesn't mean that nothing changes."""
    needs_approval: bool = False
    unchecked: str = ""
    """The reason why the region couldn't try the whole step."""

    def corrected(self, impact: Impact) -> Impact:
        """The region's word on whether anything changes outranks what the impact has inferred from reads."""
        if not self.is_change:
            return replace(impact, effect=NO_EFFECT, undo=NO_CHANGE, undo_command="", previous="")
        return replace(impact, undo="") if impact.undo == NO_CHANGE and not self.unchecked else impact


async def preview(client: RegionOperations, step: Callable[[], Awaitable[object]]) -> Preview:
    """Raises the error with which the step would fail."""
    with DryRun() as run, suppress(NotSimulated):
        await step()
    return await preview_of(client, run)


async def preview_of(client: RegionOperations, run: DryRun) -> Preview:
    """Reads the subjects of the dry run's writes as they are, and as the writes would leave them."""
    if run.gap is not None:
        return Preview(unchecked=f"The region hasn't checked that this would succeed. {run.gap}")
    before: _Facts = {}
    after: _Facts = {}
    for write in run.writes if run.is_change else ():
        for reader in _READERS.get(write.operation, ()):
            try:
                found = await reader(client, write.request)
                with run:
                    after |= await reader(client, write.request)
            except errors.KmsError, NotSimulated:  # The caller may change the subject without being able to read it.
                continue
            before |= found
    differences = (Difference(one, before.get(one, "none"), after.get(one, "none")) for one in before | after)
    return Preview(run.is_change, tuple(one for one in differences if one.before != one.after), run.needs_approval)


def _minute(seconds: float | None) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(seconds)) if seconds else "none"


async def _key(client: RegionOperations, request: Any) -> _Facts:
    key = (await client.describe_key(key_id=request.key_id)).key_metadata
    return {
        "State": key.key_state or "",
        "Description": key.description or "none",
        "Deletion": _minute(key.deletion_date),
        "Expiry of the key": _minute(key.valid_to),
    }


async def _materials(client: RegionOperations, request: Any) -> _Facts:
    """Numbers them, because the id of a material that the dry run generates is made up."""
    listed = await client.list_key_materials(key_id=request.key_id)
    return {f"Material {number}": _material_text(one) for number, one in enumerate(listed.materials, 1)}


def _material_text(material: KeyMaterial) -> str:
    text = (material.key_material_state or "").lower().replace("_", " ")
    text += ", not imported" if material.import_state == "PENDING_IMPORT" else ""
    text += ", disabled" if material.disabled_date else ""
    return text + (f", expires {_minute(material.valid_to)}" if material.valid_to else "")


async def _rotation(client: RegionOperations, request: Any) -> _Facts:
    status = await client.get_key_rotation_status(key_id=request.key_id)
    days = status.key_rotation_enabled and status.rotation_period_in_days
    return {"Rotation": f"every {days} days" if days else "off", "Next rotation": _minute(status.next_rotation_date)}


async def _tags(client: RegionOperations, request: Any) -> _Facts:
    listed = await client.list_resource_tags(key_id=request.key_id)
    return {f"Tag {tag.tag_key}": f'"{tag.tag_value}"' for tag in listed.tags}


async def _alias(client: RegionOperations, request: Any) -> _Facts:
    try:
        described = await client.describe_key(key_id=request.alias_name)
    except errors.NotFoundException:
        return {}
    return {f"Key of {request.alias_name}": described.key_metadata.key_id}


async def _account(client: RegionOperations, request: Any) -> _Facts:
    facts: _Facts = {}
    for account in getattr(request, "accounts", None) or [request.account]:
        for one in (await client.list_accounts(name=account)).accounts:
            rate = f"{one.calls_per_second:,} calls a second" if one.calls_per_second else "none"
            of = {"State": one.state or "", "Name": one.name or "none", "Erasure": _minute(one.closes_at)}
            facts |= {f"{label} of {one.account}": text for label, text in (of | {"Rate limit": rate}).items()}
    return facts


async def _default_rate(client: RegionOperations, _request: Any) -> _Facts:
    rate = (await client.list_accounts(limit=1)).default_calls_per_second
    return {"Rate limit for all accounts": f"{rate:,} calls a second" if rate else "none"}


_READERS: Final[dict[str, tuple[_Reader, ...]]] = {
    **dict.fromkeys(("EnableKey", "DisableKey", "ScheduleKeyDeletion", "CancelKeyDeletion"), (_key,)),
    "UpdateKeyDescription": (_key,),
    **dict.fromkeys(("ImportKeyMaterial", "DeleteImportedKeyMaterial", "RotateKeyOnDemand"), (_key, _materials)),
    **dict.fromkeys(("DisableKeyMaterial", "EnableKeyMaterial"), (_materials,)),
    **dict.fromkeys(("EnableKeyRotation", "DisableKeyRotation"), (_rotation,)),
    **dict.fromkeys(("TagResource", "UntagResource"), (_tags,)),
    **dict.fromkeys(("CreateAlias", "UpdateAlias", "DeleteAlias"), (_alias,)),
    **dict.fromkeys(("NameAccount", "SuspendAccount", "ResumeAccounts", "CloseAccount"), (_account,)),
    "SetAccountQuota": (_account,),
    "SetDefaultRateLimit": (_default_rate,),
}
