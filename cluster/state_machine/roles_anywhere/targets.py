"""Finds and authorises the trust anchor, profile or CRL that a request names, for `apply` and for reads."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from keycluster.cluster.authorisation.request_context import NO_VALUES, Values, named_values
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.schema.roles_anywhere.records import ANCHORS, CRLS, PROFILES, Kind, ResourceRecord
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire.errors import ResourceNotFoundException


@dataclass(frozen=True, slots=True)
class Targets:
    """The resources of the caller's account."""

    state: StateReader
    region: RegionRecord
    account: AccountId
    authorise: Callable[[str, Values], None]

    def find[R: ResourceRecord](self, kind: Kind[R], resource_id: str, values: Values = NO_VALUES) -> R:
        """Authorises first, so that only a permitted caller learns whether the resource exists."""
        found = kind.load(self.state, self.account, resource_id)
        tags = named_values("aws:ResourceTag", () if found is None else found.tags)
        self.authorise(kind.arn(self.region, self.account, resource_id), {**tags, **values})
        if found is None:
            raise ResourceNotFoundException(f"The account has no {kind.noun} {resource_id}")
        return found

    def find_by_arn(self, arn: str, values: Values = NO_VALUES) -> tuple[Kind[Any], Any]:
        kind: Kind[Any]
        for kind in (ANCHORS, PROFILES, CRLS):
            if resource_id := kind.id_in(self.region, self.account, arn):
                return kind, self.find(kind, resource_id, values)
        self.authorise("*", values)
        raise ResourceNotFoundException(f"{arn} is no trust anchor, profile or CRL of this account and region")

    def referenced[R: ResourceRecord](self, kind: Kind[R], arn: str) -> R:
        """Returns a resource that an authorised request refers to."""
        found = kind.load(self.state, self.account, kind.id_in(self.region, self.account, arn))
        if found is None:
            raise ResourceNotFoundException(f"The account has no {kind.noun} {arn}")
        return found
