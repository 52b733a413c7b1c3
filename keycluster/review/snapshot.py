"""Reads everything that an access review needs from a region."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from msgspec.structs import replace

from keycluster.client.key_client import RegionOperations
from keycluster.cluster.wire import access
from keycluster.cluster.wire.arn import Arn
from keycluster.cluster.wire.errors import AccessDeniedException, NoSuchEntityException, NotFoundException

KEYS_PER_PAGE: Final = 100

Progress = Callable[[str], None]
"""Is called with a description of the work that is done so far."""


class ReviewedKey(NamedTuple):
    arn: str
    aliases: tuple[str, ...]
    tags: dict[str, str]
    summary: access.KeySummary
    details: access.KeyDetails


class ReviewedAccessKey(NamedTuple):
    user_arn: str
    access_key_id: str
    is_active: bool
    created: float
    last_used: float | None


@dataclass(slots=True)
class Snapshot:
    """An account's data. Its pages were read at different times."""

    account: access.GetAuthorizationDetailsResponse
    """The last page, for the fields that all pages have."""
    identities: list[access.IdentityDetails]
    policies: dict[str, str]
    keys: list[ReviewedKey] = field(default_factory=list)
    unreadable: list[access.FoundKey] = field(default_factory=list)
    """The keys whose details the caller may not read."""
    access_keys: list[ReviewedAccessKey] = field(default_factory=list)
    unreadable_users: int = 0
    """The number of users whose access keys, or their last uses, the caller may not read."""

    @property
    def account_id(self) -> str:
        return Arn.of(self.account.root_arn).account

    @property
    def partition(self) -> str:
        return Arn.of(self.account.root_arn).partition


async def read_snapshot(client: RegionOperations, progress: Progress) -> Snapshot:
    """Raises the client's errors."""
    identities, policies = list[access.IdentityDetails](), dict[str, str]()
    async for page in client.paginate(client.get_authorization_details):
        identities += page.identities
        policies |= page.policies
        progress(f"Read {len(identities):,} users, roles and groups")
    snapshot = Snapshot(page, identities, policies)
    users = [each.arn for each in identities if Arn.of(each.arn).kind == "user"]
    for number, arn in enumerate(users):
        progress(f"Read the access keys of {number:,} of {len(users):,} users")
        try:
            snapshot.access_keys += await _access_keys(client, arn)
        except AccessDeniedException, NoSuchEntityException:  # It may also have just been renamed or deleted.
            snapshot.unreadable_users += 1
    async for keys in client.paginate(client.search_keys, detailed=True, limit=KEYS_PER_PAGE):
        for key in keys.keys:
            # Policies can test aliases, so a key can't be reviewed without them.
            if key.details is None or key.summary is None or key.tags is None or key.aliases is None:
                snapshot.unreadable.append(key)
                continue
            details = key.details
            if details.has_more_grants:
                details = replace(details, grants=await _all_grants(client, key.key_arn))
            snapshot.keys.append(ReviewedKey(key.key_arn, key.aliases, key.tags, key.summary, details))
        progress(f"Read {len(snapshot.keys) + len(snapshot.unreadable):,} keys")
    return snapshot


async def _access_keys(client: RegionOperations, user_arn: str) -> list[ReviewedAccessKey]:
    found = []
    for key in (await client.iam.list_access_keys(user_name=user_arn.rpartition("/")[2])).access_key_metadata:
        use = (await client.iam.get_access_key_last_used(access_key_id=key.access_key_id)).access_key_last_used
        is_active = key.status == "Active"
        found.append(ReviewedAccessKey(user_arn, key.access_key_id, is_active, key.create_date, use.last_used_date))
    return found


async def _all_grants(client: RegionOperations, key_arn: str) -> tuple[access.GrantSummary, ...]:
    found = []
    try:
        async for page in client.paginate(client.list_grants, key_id=key_arn, limit=100):
            for grant in page.grants or ():
                grantee, is_constrained = grant.grantee_principal or "", grant.constraints is not None
                operations = grant.operations or ()
                found.append(access.GrantSummary(grantee=grantee, operations=operations, is_constrained=is_constrained))
    except NotFoundException:  # The key has just been deleted.
        return ()
    return tuple(found)
