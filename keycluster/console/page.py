"""The interface between the console and the modules in `pages/`.

    SECTION = Section("Keys", "/keys", icon="key", order=20)

    @SECTION.get("/keys/{key_id}")
    async def show(page: Page) -> Response:
        return page.render("keys/overview.html", key=await page.client.describe_key(key_id=page.path["key_id"]))

A handler runs only for a logged-in user, and for a POST only with the session's CSRF token. If it raises a
`KeyclusterError` or `BadInput`, the user gets an error page. It must not change anything: changes.py does that.

Routes, links and redirects are written without a region. `render` and `redirect` add it (regions.py).
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field

from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response

from keycluster.client.key_client import RegionOperations
from keycluster.console.failures import Failure
from keycluster.console.formatting import DOT_SEGMENTS, url
from keycluster.console.forms import Fields
from keycluster.console.regions import html_in, path_in, without_region
from keycluster.console.sessions import Caller, Notice, Session
from keycluster.console.settings import Settings
from keycluster.console.shown_account import ShownAccount
from keycluster.console.templating import templates

Handler = Callable[["Page"], Awaitable[Response]]

ANY_SCOPE = ("read", "backup", "daily", "accounts", "audit")


@dataclass(frozen=True, slots=True)
class PageRoute:
    method: str
    path: str
    handler: Handler
    is_change: bool = False
    scopes: tuple[str, ...] = ()
    """The limited scopes of operators' keys that can use it. They allow no call in an account."""
    is_of_region: bool = False
    """Whether it shows the region, and so mustn't appear under an audited account's name."""

    def is_for(self, caller: Caller) -> bool:
        if caller.is_auditing:
            return not (self.is_change or self.is_of_region)
        return not caller.scope or caller.page_scope in self.scopes


@dataclass(slots=True)
class Section:
    """The routes of one subject, and its entry in the navigation."""

    title: str
    path: str
    """The navigation highlights this entry on all pages below this path."""
    icon: str = ""
    """A name from templates/icons.html. A section without an icon has no entry of its own."""
    order: int = 100
    is_for_operators: bool = False
    """Hides its entry from other users."""
    routes: list[PageRoute] = field(default_factory=list)

    def is_for(self, caller: Caller) -> bool:
        return (caller.is_operator or not self.is_for_operators) and any(route.is_for(caller) for route in self.routes)

    def get[H: Handler](self, path: str, *, scopes: tuple[str, ...] = ()) -> Callable[[H], H]:
        return self._route("GET", path, scopes)

    def post[H: Handler](self, path: str) -> Callable[[H], H]:
        """Registers a handler that changes nothing, but whose input must stay out of URLs."""
        return self._route("POST", path)

    def _route[H: Handler](self, method: str, path: str, scopes: tuple[str, ...] = ()) -> Callable[[H], H]:
        def register(handler: H) -> H:
            self.routes.append(PageRoute(method, path, handler, scopes=scopes, is_of_region=self.is_for_operators))
            return handler

        return register


@dataclass(slots=True, repr=False)
class Page:
    """One request of a logged-in user. Templates see it as `page`."""

    request: Request
    session: Session
    settings: Settings
    navigation: Sequence[Section]
    query: Fields = field(default_factory=Fields)
    form: Fields = field(default_factory=Fields)
    failure: Failure | None = None
    """The reason why the submitted form of a change was rejected."""
    audited: str = ""
    """The account that an operator reads, if the URL names one."""
    account: ShownAccount | None = None
    """The account that the page shows. None on operators' pages about the region, and in fragments."""

    @property
    def client(self) -> RegionOperations:
        """The calls of the user's own connection to the region."""
        return self.session.client.for_account(self.audited) if self.audited else self.session.client

    @property
    def caller(self) -> Caller:
        return self.session.caller.auditing(self.audited) if self.audited else self.session.caller

    @property
    def place(self) -> str:
        """The segment of URLs that names the region, and the audited account."""
        return f"{self.region}@{self.audited}" if self.audited else self.region

    @property
    def region(self) -> str:
        return self.session.region.name

    @property
    def path(self) -> Mapping[str, str]:
        """The parameters in the route's path."""
        dots = {segment: name for name, segment in DOT_SEGMENTS.items()}
        return {name: dots.get(value, value) for name, value in self.request.path_params.items()}

    @property
    def location(self) -> str:
        """The page's path without its region."""
        return without_region(self.request.scope["path"])

    @property
    def location_url(self) -> str:
        return url("", *self.location.split("/")[1:])

    @property
    def is_fragment(self) -> bool:
        """Whether console.js requests a part of a page, for `ui.lazy` or `ui.live`."""
        return "x-fragment" in self.request.headers

    def with_query(self, **changes: object) -> str:
        """Returns this page's URL with some query parameters replaced. None removes one."""
        kept = {name: self.query.all(name) for name, _ in self.query.pairs}
        return url(self.location_url, **(kept | changes))

    def take_notice(self) -> Notice | None:
        notice, self.session.notice = self.session.notice, None
        return notice

    def render(self, template: str, /, *, failure: Failure | None = None, **values: object) -> Response:
        """Renders a template. A `failure` sets the status, and base.html shows it above the content."""
        failure = self.failure or failure
        content = templates().get_template(template).render(page=self, failure=failure, **values)
        hides = self.request.app.state.is_change if self.audited else None
        return HTMLResponse(html_in(self.place, content, hides), 200 if failure is None else failure.status)

    def redirect(self, location: str) -> Response:
        return RedirectResponse(path_in(self.place, location), 303)
