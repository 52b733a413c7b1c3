"""The overview: the region's health for operators, and the account's keys and HSM clusters for everybody."""

from contextlib import suppress
from typing import Final

from starlette.responses import Response

from keycluster.client.errors import AccessDeniedException
from keycluster.console.failures import attempt_all
from keycluster.console.page import ANY_SCOPE, Page, Section
from keycluster.console.region_health import region_health
from keycluster.health.catalogue import problems

SECTION = Section("Overview", "/", icon="overview", order=10)

COUNTED_MAX: Final = 100


@SECTION.get("/", scopes=ANY_SCOPE)
async def overview(page: Page) -> Response:
    if page.caller.scope == "accounts":  # It may not see the nodes, but every login leads here.
        return page.redirect("/accounts")
    health = None
    if page.caller.is_operator:
        with suppress(AccessDeniedException):
            health = await region_health(page.session.client)
    return page.render("overview/index.html", health=health, problems=[] if health is None else problems(health))


@SECTION.get("/overview/region", scopes=ANY_SCOPE)
async def region(page: Page) -> Response:
    health = await region_health(page.session.client)
    return page.render("overview/region.html", health=health, problems=problems(health))


@SECTION.get("/overview/account")
async def account(page: Page) -> Response:
    client = page.client
    keys, aliases, stores, clusters = await attempt_all(
        client.list_keys(limit=COUNTED_MAX),
        client.list_aliases(limit=COUNTED_MAX),
        client.describe_custom_key_stores(),
        client.list_hsm_clusters(),
    )
    return page.render("overview/account.html", keys=keys, aliases=aliases, stores=stores, clusters=clusters)
