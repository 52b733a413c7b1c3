"""Fetches all pages of the lists that several commands show."""

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from keycluster import KeyClient
    from keycluster.cluster.wire.admin import AccessKeyEntry, AccountEntry, OrganisationAccount, Service
    from keycluster.cluster.wire.custody import JoinTokenEntry


ACCESS_KEYS_PER_PAGE = 1000


async def all_access_keys(client: KeyClient) -> list[AccessKeyEntry]:
    pages = client.paginate(client.list_access_keys, limit=ACCESS_KEYS_PER_PAGE)
    return [key async for page in pages for key in page.access_keys]


async def all_accounts(client: KeyClient, *, creator: str | None = None) -> list[AccountEntry]:
    pages = client.paginate(client.list_accounts, creator=creator, limit=1_000)
    return [account async for page in pages for account in page.accounts]


SERVICES_PER_PAGE: Final = 1_000


async def all_services(client: KeyClient) -> list[Service]:
    pages = client.paginate(client.list_services, limit=SERVICES_PER_PAGE)
    return [service async for page in pages for service in page.services]


async def all_organisation_accounts(client: KeyClient) -> list[OrganisationAccount]:
    pages = client.paginate(client.list_organisation_accounts, limit=1_000)
    return [account async for page in pages for account in page.accounts]


async def all_join_tokens(client: KeyClient) -> list[JoinTokenEntry]:
    return [token async for page in client.paginate(client.list_join_tokens, limit=1_000) for token in page.tokens]
