"""Fetches all pages of the lists that several commands show."""

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from keycluster import KeyClient
    from keycluster.cluster.wire.admin import AccessKeyEntry, OrganisationAccount, Service


ACCESS_KEYS_PER_PAGE = 1000


async def all_access_keys(client: "KeyClient") -> "list[AccessKeyEntry]":
    keys: list[AccessKeyEntry] = []
    marker, more = None, True
    while more:
        page = await client.list_access_keys(limit=ACCESS_KEYS_PER_PAGE, marker=marker)
        keys += page.access_keys
        marker, more = page.next_marker, page.next_marker is not None
    return keys


SERVICES_PER_PAGE: Final = 1_000


async def all_services(client: "KeyClient") -> "list[Service]":
    services: list[Service] = []
    marker, more = None, True
    while more:
        page = await client.list_services(limit=SERVICES_PER_PAGE, marker=marker)
        services += page.services
        marker, more = page.next_marker, page.next_marker is not None
    return services


async def all_organisation_accounts(client: "KeyClient") -> "list[OrganisationAccount]":
    accounts: list[OrganisationAccount] = []
    marker, more = None, True
    while more:
        page = await client.list_organisation_accounts(limit=1_000, marker=marker)
        accounts += page.accounts
        marker, more = page.next_marker, page.next_marker is not None
    return accounts
