"""The overview page."""

from starlette.responses import Response

from keycluster.console.page import Page, Section

SECTION = Section("Overview", "/", icon="overview", order=10)


@SECTION.get("/")
async def overview(page: Page) -> Response:
    return page.render("overview/index.html")
