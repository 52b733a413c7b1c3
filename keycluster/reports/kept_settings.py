"""Safety rule 3: repeating a command with fewer options never weakens what is stored.

Each command or form whose omitted option would overwrite a setting gets that option's value from `kept`.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from keycluster.cluster.command_failure import CommandFailed
from keycluster.cluster.wire.errors import AccessDeniedException
lazy from keycluster.client.key_client import RegionOperations
lazy from keycluster.cluster.wire.operations import GrantConstraints

ROTATION_DAYS_DEFAULT: Final = 365


@dataclass(frozen=True, slots=True)
class Unknown:
    """Stands for a setting that may be stored, but can't be read or reused."""

    reason: str


class OptionNeeded(CommandFailed):
    def __init__(self, option: str, reason: str) -> None:
        super().__init__(f"give {option}: {reason}", status=2)
        self.reason = reason


def kept[T](option: str, given: T | None, *, stored: T | Unknown | None, default: T) -> T:
    """Returns the given value, or else the stored one. The default is only for a setting that was never stored.

    Otherwise `hsm backup enable` without --keep-days cuts a year's retention to 30 days, and backups are deleted.
    Raises `OptionNeeded`.
    """
    if given is not None:
        return given
    if isinstance(stored, Unknown):
        raise OptionNeeded(option, stored.reason)
    return default if stored is None else stored


def material_expiry[T](given: T | None, *, never: T) -> T:
    """Requires a choice for each import, as AWS does: a key forgets the expiry of material that is gone."""
    unknown = Unknown("an import must say when the material expires, or that it never does")
    return kept("--expires WHEN or --expires never", given, stored=unknown, default=never)


async def rotation_days(client: RegionOperations, key: str, given: int | None) -> int:
    """Returns the period for EnableKeyRotation, which itself follows AWS, and resets an omitted one to a year."""
    stored: int | Unknown | None = None
    if given is None:
        try:
            stored = (await client.get_key_rotation_status(key_id=key)).rotation_period_in_days
        except AccessDeniedException:
            stored = Unknown("you may not read the key's current period")
    return kept("--days", given, stored=stored, default=ROTATION_DAYS_DEFAULT)


async def check_named_grant(
    client: RegionOperations, key: str, grantee: str, name: str | None, wanted: GrantConstraints | None
) -> None:
    """Raises `OptionNeeded` if the grantee's grant of this name has a stricter context.

    CreateGrant follows AWS, and would add a second grant of that name. A grantee that passes its own grant on may be
    unable to list grants, but can't widen its constraint either.
    """
    marker = None
    while name:
        try:
            page = await client.list_grants(key_id=key, grantee_principal=grantee, marker=marker)
        except AccessDeniedException:
            return
        if any(grant.name == name and _is_wider(wanted, grant.constraints) for grant in page.grants):
            reason = f"the grant {name} has a stricter encryption context. Repeat that, or choose another name"
            raise OptionNeeded("--context", reason)
        if not (marker := page.next_marker):
            return


def _is_wider(new: GrantConstraints | None, old: GrantConstraints | None) -> bool:
    """Whether `new` has only some of the conditions of `old`."""

    def conditions(constraints: GrantConstraints | None) -> set[object]:
        if constraints is None:
            return set()
        exact = constraints.encryption_context_equals
        pairs: Mapping[str, str] = exact or constraints.encryption_context_subset or {}
        return {*pairs.items(), *(["exact"] if exact else [])}

    return conditions(new) < conditions(old)
