"""The Operators page: the bindings, people and permanent keys that have an operator's scope."""

from starlette.responses import Response

from keycluster.console.page import Page, Section
from keycluster.reports.access_keys import scope_of, state_of
from keycluster.reports.listings import all_operators

SECTION = Section("Operators", "/operators", icon="operator", order=75, is_for_operators=True)


@SECTION.get("/operators", scopes=("read", "daily", "audit"))
async def show(page: Page) -> Response:
    bindings, people, keys = await all_operators(page.session.client)
    return page.render(
        "operators.html", bindings=bindings, people=people, keys=keys, scope_of=scope_of, state_of=state_of
    )
