"""Finds and revokes, in all accounts, the grants that came from one access key."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import batched, groupby

from keycluster.client.key_client import RegionOperations
from keycluster.cluster.wire.admin import REVOKED_GRANTS_MAX, FoundGrant
from keycluster.cluster.wire.arn import account_of
from keycluster.reports.bulk_change import BulkChange, Step, step
from keycluster.reports.impacts import PERMANENT, Impact

Progress = Callable[[str], None]


@dataclass(slots=True)
class LeakedGrants:
    grants: list[FoundGrant] = field(default_factory=list)
    unknown: int = 0
    """The grants that may have come from the access key too."""
    is_known: bool = True
    """Whether the region has the access key, or knows the person."""

    @property
    def summary(self) -> str:
        accounts = {account_of(grant.key_arn) for grant in self.grants}
        return f"{len(self.grants):,} grants in {len(accounts):,} accounts"

    @property
    def doubts(self) -> tuple[str, ...]:
        absent = "the region has no access key with this id. Check it, unless the key was deleted or has expired."
        may_be_mistyped = not self.is_known and not self.grants  # That must not pass for an all-clear.
        return (absent,) * may_be_mistyped + self.unknown_origins

    @property
    def unknown_origins(self) -> tuple[str, ...]:
        text = (
            f"{self.unknown:,} other grants have an unknown origin: it is from before region version 7, or is a long "
            "chain of sessions or grants. `keycluster audit query --all-accounts --operation CreateGrant` finds those "
            "that the trail has."
        )
        return (text,) * bool(self.unknown)


async def find_grants(
    client: RegionOperations, access_key_id: str, progress: Progress = lambda _: None
) -> LeakedGrants:
    found, examined = LeakedGrants(), 0
    async for page in client.paginate(client.list_grants_made_by, access_key_id=access_key_id):
        found.grants += page.grants
        found.unknown += page.unknown
        found.is_known = page.is_known
        examined += page.examined
        progress(f"Examined {examined:,} grants")
    return found


async def revoke_grants(
    client: RegionOperations, access_key_id: str, progress: Progress, change: BulkChange | None = None
) -> LeakedGrants:
    """Returns the revoked grants. `change` has the progress, in case this fails."""
    change, revoke = change or BulkChange(), partial(client.revoke_grants_made_by, access_key_id=access_key_id)
    first = step("keep the grants' grantees from deriving further grants", revoke)
    await change.run([first], then=f"find and revoke the grants that came from {access_key_id}")
    found, done = await find_grants(client, access_key_id, progress), 0

    async def revoke_batch(arn: str, grant_ids: tuple[str, ...]) -> None:
        nonlocal done
        await revoke(key_id=arn.rpartition("/")[2], grant_ids=grant_ids)
        progress(f"Revoked {(done := done + len(grant_ids)):,} grants")

    await change.run(
        [
            Step([f"revoke grant {grant_id} of {arn}" for grant_id in batch], partial(revoke_batch, arn, batch))
            for arn, of_key in groupby(found.grants, key=lambda grant: grant.key_arn)
            for batch in batched((grant.grant_id for grant in of_key), REVOKED_GRANTS_MAX)
        ]
    )
    return found


async def revocation_impact(client: RegionOperations, access_key_id: str) -> Impact:
    found = await find_grants(client, access_key_id)
    return Impact(
        target=f"the grants that came from {access_key_id}",
        effect=f"Revokes {found.summary}. Their grantees lose that access.",
        undo=PERMANENT,
        risks=found.doubts,
        omissions=found.doubts,
    )
