"""Finds trust anchors, profiles and CRLs by name, id or ARN. IAM Roles Anywhere has the same operations for each."""

import re
from dataclasses import dataclass
from typing import Any, Final, cast

from keycluster.cluster.command_failure import CommandFailed
from keycluster.reports.command_lines import command
lazy from keycluster.client.key_client import RegionOperations
lazy from keycluster.cluster.wire import rolesanywhere as wire

_ID: Final = r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"


@dataclass(frozen=True, slots=True)
class Kind[R]:
    noun: str
    field: str
    """The kind's name in operations and fields."""
    words: str
    """The beginning of its commands."""
    when_disabled: str
    """The effect of disabling or deleting one."""

    def id_of(self, resource: R) -> str:
        return cast(str, getattr(resource, f"{self.field}_id"))

    def arn_of(self, resource: R) -> str:
        return cast(str, getattr(resource, f"{self.field}_arn"))

    def is_arn(self, text: str) -> bool:
        pattern = rf"arn:[\w-]+:rolesanywhere:[\w-]+:\d{{12}}:{self.field.replace('_', '-')}/{_ID}"
        return re.fullmatch(pattern, text) is not None

    def is_name(self, reference: str) -> bool:
        return not (self.is_arn(reference) or re.fullmatch(_ID, reference))

    def command(self, verb: str, resource: R, **options: object) -> str:
        return command(f"{self.words} {verb}", self.id_of(resource), **options)

    async def all(self, client: RegionOperations) -> list[R]:
        pages = client.paginate(getattr(client.rolesanywhere, f"list_{self.field}s"))
        return [one async for page in pages for one in getattr(page, f"{self.field}s")]

    def among(self, resources: list[R], reference: str) -> R | None:
        """Raises CommandFailed if several have the name, because names needn't be unique."""
        found = [one for one in resources if reference in (cast(Any, one).name, self.id_of(one), self.arn_of(one))]
        if len(found) > 1:
            ids = ", ".join(map(self.id_of, found))
            raise CommandFailed(f"{len(found)} {self.noun}s have the name {reference}", hint=f"give an id: {ids}")
        return next(iter(found), None)

    def missing(self, reference: str) -> CommandFailed:
        hint = f"`keycluster {self.words} list` shows them"
        return CommandFailed(f"the account has no {self.noun} {reference}", hint=hint)

    async def find_id(self, client: RegionOperations, reference: str) -> str:
        """Only a name needs a permission, that to list them. Raises CommandFailed."""
        if not self.is_name(reference):
            return reference.rpartition("/")[2]
        return self.id_of(await self._named(client, reference))

    async def arn(self, client: RegionOperations, reference: str) -> str:
        """An ARN needs no permission. Raises CommandFailed."""
        return reference if self.is_arn(reference) else self.arn_of(await self._named(client, reference))

    async def _named(self, client: RegionOperations, reference: str) -> R:
        if (found := self.among(await self.all(client), reference)) is None:
            raise self.missing(reference)
        return found

    async def call(self, client: RegionOperations, verb: str, reference: str, **fields: Any) -> R:
        """Calls an operation such as `get` or `disable`, and returns the resource in its response."""
        fields[f"{self.field}_id"] = await self.find_id(client, reference)
        response = await getattr(client.rolesanywhere, f"{verb}_{self.field}")(**fields)
        return cast(R, getattr(response, self.field))


_ENDS_SESSIONS: Final = "Its sessions end, and no certificate can log in through it."
ANCHORS: Final[Kind[wire.TrustAnchor]] = Kind("trust anchor", "trust_anchor", "iam trust-anchor", _ENDS_SESSIONS)
PROFILES: Final[Kind[wire.Profile]] = Kind("profile", "profile", "iam certificate-profile", _ENDS_SESSIONS)
CRLS: Final[Kind[wire.Crl]] = Kind("CRL", "crl", "iam crl", "The certificates that only it revokes can log in again.")


def valid_name(text: str) -> str:
    """Turns a role's or a CA's name into one that the service accepts, and that a shell needs no quotes for."""
    return re.sub(r"[^A-Za-z0-9_]+", "-", text).strip("-")[:64] or "unnamed"
