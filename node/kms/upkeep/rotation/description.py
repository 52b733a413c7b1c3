"""Builds the DescribeRotation response: the status of the region's domain keys and CAs."""

from typing import Final

from keycluster.cluster.schema.multi_region.records import ROW_PREFIX
from keycluster.cluster.schema.records import StateReader, Table
from keycluster.cluster.schema.region.members import load_members
from keycluster.cluster.schema.region.rotation import (
    FORMER_AUTHORITIES_MAX,
    AuthorityRecord,
    Place,
    load_authority,
    load_generations,
    load_rotation,
    voters_without_key,
)
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire import admin
from keycluster.node.common.identity.pki import AuthorityName, expiry_of, fingerprint
from keycluster.node.kms.upkeep.identity.certificates import replacements_missed

ALL: Final = 100


def rotation_status(state: StateReader) -> admin.DescribeRotationResponse:
    rotation = load_rotation(state)
    authorities = filter(None, (load_authority(state, name) for name in AuthorityName))
    return admin.DescribeRotationResponse(
        domain_keys=tuple(
            admin.DomainKey(generation=one.number, created=one.created / SECOND, state=one.state.value)
            for one in load_generations(state)
        ),
        domain_key_due=rotation.generation_due,
        waits_for=tuple(voters_without_key(state)),
        resealed_percent=_percent(rotation.resealed),
        authorities=tuple(_authority(state, authority) for authority in authorities),
        authorities_due=bool(rotation.renewal_due),
    )


def _percent(place: Place | None) -> int:
    """Estimates the percentage of secrets re-encrypted under the new domain key from the key id reached, without
    counting rows.

    This works because most secrets are KMS keys' material, and key ids are evenly distributed.
    """
    if place is None:
        return ALL
    table, key = place
    if table != Table.KEYS:
        return 0 if table < Table.KEYS else ALL - 1
    if key.startswith(ROW_PREFIX):  # Multi-Region keys sort after all others, and their ids aren't hexadecimal.
        return ALL - 1
    return int(key[:4], 16) * ALL >> 16


def _authority(state: StateReader, authority: AuthorityRecord) -> admin.Authority:
    return admin.Authority(
        name=authority.name,
        fingerprint=fingerprint(authority.certificate).hex(),
        expires=expiry_of(authority.certificate),
        nodes_behind=tuple(member.node for member in load_members(state) if replacements_missed(member, authority)),
        replacements_left=FORMER_AUTHORITIES_MAX - len(authority.former),
    )
