"""Fetches all pages of the lists that several commands and pages show."""

from typing import Final

lazy from keycluster.client.key_client import KeyClient
lazy from keycluster.cluster.wire.admin import (
    AccessKeyEntry,
    AccountEntry,
    Issuer,
    OperatorBinding,
    OrganisationAccount,
    Person,
    Service,
)
lazy from keycluster.cluster.wire.custody import JoinTokenEntry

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


async def all_issuers(client: KeyClient) -> list[Issuer]:
    return [issuer async for page in client.paginate(client.list_issuers, limit=1_000) for issuer in page.issuers]


async def all_bindings(client: KeyClient) -> list[OperatorBinding]:
    return list((await client.list_operator_bindings()).bindings)


async def all_people(client: KeyClient) -> list[Person]:
    return [person async for page in client.paginate(client.list_people, limit=1_000) for person in page.people]


async def all_operators(client: KeyClient) -> tuple[list[OperatorBinding], list[Person], list[AccessKeyEntry]]:
    """Returns the bindings, the people who have signed on, and the operators' active permanent keys."""
    bindings = await all_bindings(client)
    people = sorted(await all_people(client), key=lambda one: (one.name or "", one.subject))
    keys = [key for key in await all_access_keys(client) if key.operator and key.active]
    return bindings, people, sorted(keys, key=lambda key: key.created)


async def all_join_tokens(client: KeyClient) -> list[JoinTokenEntry]:
    return [token async for page in client.paginate(client.list_join_tokens, limit=1_000) for token in page.tokens]
