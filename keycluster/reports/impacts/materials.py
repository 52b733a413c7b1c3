"""The impact of disabling one material of a key. `key` is an id or an ARN."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from keycluster.client.key_client import RegionOperations
from keycluster.cluster.wire.key_materials import RECENT_USE_DAYS, UNKNOWN, KeyMaterial
from keycluster.reports import last_use
from keycluster.reports.command_lines import command
from keycluster.reports.impacts import Impact, reversible
from keycluster.reports.impacts.keys import CALLERS_SHOWN_MAX, described, other_regions
from keycluster.reports.recent_calls import DAYS, SECONDS_DEFAULT, MaterialCallers, material_callers

NEEDS_ACCEPTANCE: Final = "NeedsAcceptance"
"""The member of `Impact.details` that says whether the region asks for `accept_recent_use`. None if that is unknown."""
_LIST_ACTION: Final = "kms:ListKeyRotations"


async def disable(
    client: RegionOperations,
    key: str,
    material_id: str,
    *,
    checks_callers: bool = True,
    seconds: float = SECONDS_DEFAULT,
) -> Impact:
    """Finding the callers takes seconds, and more for a busy key."""
    listed = await last_use.if_allowed(client.list_key_materials(key_id=key))
    material = next((one for one in (listed.materials if listed else ()) if one.key_material_id == material_id), None)
    metadata = await described(client, key)
    risks = (
        [f"It stays enabled in {', '.join(regions)}: repeat this there."]
        if (regions := other_regions(metadata))
        else []
    )
    if material is not None:
        risks[:0] = _risks_of(material)
    needs = {_LIST_ACTION: listed, "kms:DescribeKey": metadata}
    impact = Impact(
        target=f"material {material_id} of key {key}",
        effect="No node of this region decrypts its ciphertexts any more. Nothing is destroyed. Its last use doesn't "
        "show whether stored data still needs it.",
        last_use=last_use.of_material(listed, material)
        if listed and material
        else last_use.unknown(f"needs {_LIST_ACTION}"),
        used="material",
        undo="Enable the material.",
        undo_command=command("key enable-material", key, material_id),
        risks=tuple(risks),
        details={NEEDS_ACCEPTANCE: material and material.needs_acceptance, "OtherRegions": regions},
        omissions=tuple(f"Some checks need {action}." for action, found in needs.items() if found is None),
        state=material and (material.disabled_date, material.disabled_by_operator),
    )
    if checks_callers:
        arn = listed.key_arn if listed else (metadata and metadata.arn) or key
        impact = _with_callers(impact, await material_callers(client, arn, material_id, seconds=seconds))
    return reversible(
        impact, is_change=None if material is None else material.disabled_date is None, needs=_LIST_ACTION
    )


def _risks_of(material: KeyMaterial) -> Iterator[str]:
    if material.needs_acceptance:
        yield f"It may have been used in the last {RECENT_USE_DAYS} days, so that risk must be accepted by name."
    if material.key_material_state == UNKNOWN:
        yield "The key's HSMs can't be asked. If this is their current material, the key stops encrypting."


def _with_callers(impact: Impact, found: MaterialCallers) -> Impact:
    """The warnings have no counts or times, because the console asks for another confirmation whenever they change."""
    risks = sorted(
        {
            f"{one.principal} has used it in the last {DAYS} days: {', '.join(sorted(one.operations))}."
            for one in found.callers
        }
    )
    if len(risks) > CALLERS_SHOWN_MAX:
        risks[CALLERS_SHOWN_MAX:] = ["Further callers have used it. `keycluster audit query --material` lists them."]
    if found.omissions:
        risks.append("Some recent calls weren't searched, so it may have further callers.")
    callers = [
        {"Caller": one.principal, "StartedBy": sorted(one.started_by), "Calls": one.events, "LastTime": one.last_time}
        for one in found.callers
    ]
    calls = sum(one.events for one in found.callers)
    searched = [f"Uses in the audit trail of the last {DAYS} days: {calls:,}."] if found.completeness else []
    return replace(
        impact,
        effect=" ".join(filter(None, (impact.effect, *searched, *found.omissions, found.completeness))),
        risks=(*impact.risks, *risks),
        details={**impact.details, "Callers": callers},
        omissions=(*impact.omissions, *found.omissions),
    )
