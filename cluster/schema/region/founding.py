"""The command for a region's creation."""

from typing import Final

from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import size_only, unaudited_internal
from keycluster.cluster.schema.region.access_keys import NewAccessKey
from keycluster.cluster.schema.region.members import NewMember
from keycluster.cluster.schema.region.rotation import AuthorityRecord


class FoundRegion(Body, frozen=True, tag=64):
    """The first command of a region's log: everything that the region starts with."""

    region: str
    generation: int
    member: NewMember
    authorities: tuple[AuthorityRecord, ...]
    access_key: NewAccessKey


DECLARATIONS: Final = (unaudited_internal(FoundRegion, grows=False, cost=size_only),)
