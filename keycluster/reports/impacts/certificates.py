"""The impact of disabling, deleting or changing a trust anchor, a profile or a CRL."""

from typing import Any

from cryptography import x509

from keycluster.client.key_client import RegionOperations
from keycluster.reports.certificate_resources import ANCHORS, CRLS, PROFILES, Kind
from keycluster.reports.command_lines import command
from keycluster.reports.impacts import PERMANENT, Impact, reversible
from keycluster.reports.last_use import if_allowed

_AFTER_DELETION = {
    ANCHORS: "Its CRLs are deleted too. A new anchor has another ARN, which trust policies and machines must name.",
    PROFILES: "A new profile has another ARN, which machines must name.",
    CRLS: "`keycluster iam crl import` imports the CA's current CRL.",
}


async def _find[R](client: RegionOperations, kind: Kind[R], reference: str) -> tuple[str, str, R | None]:
    """Returns the id, the target's description, and the resource if the caller may read it."""
    resource_id = await kind.find_id(client, reference)
    found: Any = await if_allowed(kind.call(client, "get", resource_id))
    return resource_id, f"{kind.noun} {f'{found.name} ({resource_id})' if found else resource_id}", found


async def disable(client: RegionOperations, kind: Kind[Any], reference: str) -> Impact:
    resource_id, target, found = await _find(client, kind, reference)
    undo = command(f"{kind.words} enable", resource_id)
    impact = Impact(target=target, effect=kind.when_disabled, undo="Enable it again.", undo_command=undo)
    needs = f"rolesanywhere:Get{kind.field.title().replace('_', '')}"
    return reversible(impact, is_change=found and found.enabled, needs=needs)


async def delete(client: RegionOperations, kind: Kind[Any], reference: str) -> Impact:
    _, target, _ = await _find(client, kind, reference)
    return Impact(target=target, effect=kind.when_disabled, undo=f"{PERMANENT} {_AFTER_DELETION[kind]}")


async def replace_authorities(client: RegionOperations, reference: str, new: list[x509.Certificate] | None) -> Impact:
    """`new` is None if the new CAs aren't known."""
    _, target, found = await _find(client, ANCHORS, reference)
    risks = []
    if found is not None and new is not None:
        keys = [one.public_key() for one in new]
        old = x509.load_pem_x509_certificates((found.source.source_data.x509_certificate_data or "").encode())
        risks = [
            f"The file lacks the CA {one.subject.rfc4514_string()}, whose certificates can't log in any more."
            for one in old
            if one.public_key() not in keys
        ]
    return Impact(
        target=target,
        effect="Only the new CAs' certificates can log in. The sessions of other CAs' certificates end.",
        undo=f"{PERMANENT} To accept a previous CA again, repeat the command with your own copy of its certificate.",
        risks=tuple(risks),
    )
