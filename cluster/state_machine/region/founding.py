"""Applies the commands for a region's creation."""

from keycluster.cluster.region_names import STORED_REGION_NAME
from keycluster.cluster.schema.records import ONLY_ROW, StateWriter, Table, store
from keycluster.cluster.schema.region.access_keys import NewAccessKey
from keycluster.cluster.schema.region.founding import FoundRegion
from keycluster.cluster.schema.region.members import MemberRole, MemberState, NewMember
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.schema.region.rotation import GenerationRecord, GenerationState, authority_row, generation_row
from keycluster.cluster.state_machine.region.access_keys import check_access_key, store_access_key
from keycluster.cluster.state_machine.region.members import (
    CERTIFICATE_BYTES_MAX,
    NAME_PATTERN,
    SEALED_BYTES_MAX,
    check_member,
    store_member,
)
from keycluster.cluster.state_machine.transition import check_field
from keycluster.cluster.types import ClusterTime


def found_region(state: StateWriter, now: ClusterTime, body: FoundRegion) -> None:
    """Applies the first command of a region's log. `apply.py` has checked that no region exists yet."""
    check_field(STORED_REGION_NAME.fullmatch(body.region) is not None, "region")
    check_field(1 <= body.generation < 2**32, "generation")
    check_first(body.member, body.access_key)
    for authority in body.authorities:
        check_field(NAME_PATTERN.fullmatch(authority.name) is not None, "authority")
        check_field(len(authority.certificate) <= CERTIFICATE_BYTES_MAX, "authority's certificate")
        check_field(len(authority.private_key_sealed) <= SEALED_BYTES_MAX, "authority's private key")
    operators = int(body.access_key.operator)
    store(state, Table.REGION, ONLY_ROW, RegionRecord(body.region, now, body.generation, operators=operators))
    generation = GenerationRecord(body.generation, now, GenerationState.ACTIVE)
    store(state, Table.GENERATIONS, generation_row(body.generation), generation)
    for authority in body.authorities:
        store(state, Table.AUTHORITIES, authority_row(authority.name), authority)
    store_first(state, now, body.member, body.access_key)


def check_first(member: NewMember, access_key: NewAccessKey) -> None:
    """Validates the first member and the first operator's access key of a region. Raises ValidationException."""
    check_member(member)
    check_access_key(access_key)


def store_first(state: StateWriter, now: ClusterTime, member: NewMember, access_key: NewAccessKey) -> None:
    store_member(state, now, member, MemberState.ACTIVE, MemberRole.VOTER)
    store_access_key(state, now, access_key)
