"""Builds the ASGI application from the sections in `pages/`."""

import importlib
import pkgutil
import re
import traceback
from collections.abc import Sequence
from functools import partial
from typing import Final
from urllib.parse import urlsplit

import structlog
import trio
from starlette.applications import Starlette
from starlette.requests import ClientDisconnect, Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route, compile_path
from starlette.types import ASGIApp

from keycluster.client.errors import AccessDeniedException, KeyclusterError
from keycluster.console import pages
from keycluster.console.failures import SESSION_ENDED, Failure, failure_of
from keycluster.console.formatting import url
from keycluster.console.forms import BadInput, parse_fields, read_form
from keycluster.console.login import Login
from keycluster.console.page import ANY_SCOPE, Handler, Page, PageRoute, Section
from keycluster.console.regions import ROUTE_PREFIX, split_place, without_region
from keycluster.console.review_jobs import ReviewJobs
from keycluster.console.security import SecurityMiddleware, tokens_match
from keycluster.console.sessions import Session, Sessions
from keycluster.console.settings import Settings
from keycluster.console.shown_account import ShownAccount, shown_account
from keycluster.console.templating import static_files
from keycluster.console.unread_body import BODY_S_MAX, DiscardUnreadBody

REQUEST_S_MAX: Final = BODY_S_MAX

STALE_FORM: Final = Failure(403, "The form has expired", "Nothing was changed. Reload the page and try again.")
NO_SUCH_PAGE: Final = Failure(404, "Not found", "The console has no page at this address.")
TOO_SLOW: Final = Failure(504, "The request took too long", "If it was a change, check whether it took effect.")
INTERNAL_ERROR: Final = Failure(500, "The console had an internal error", "Its log has the details.")

_log = structlog.get_logger()


def sections() -> list[Section]:
    """Imports the modules in `pages/`, and returns their sections in the order of the navigation."""
    names = [module.name for module in pkgutil.iter_modules(pages.__path__, f"{pages.__name__}.")]
    found = [getattr(importlib.import_module(name), "SECTION", None) for name in names]
    return sorted((section for section in found if section is not None), key=lambda section: section.order)


def build_app(settings: Settings, sessions: Sessions, login: Login, reviews: ReviewJobs) -> ASGIApp:
    found = sections()
    dispatcher = Dispatcher(settings, sessions, login, [section for section in found if section.icon])
    # Fixed segments come first, so that /keys/new isn't taken for the key "new".
    page_routes = sorted(
        (route for section in found for route in section.routes),
        key=lambda route: ["{" in segment for segment in route.path.split("/")],
    )
    page_routes += [
        PageRoute("POST", "/logout", login.log_out, scopes=ANY_SCOPE),
        PageRoute("POST", "/region", login.switch_region, scopes=ANY_SCOPE),
        PageRoute("GET", "/{path:path}", _no_such_page, scopes=ANY_SCOPE),
    ]
    routes = [
        Route("/static/{name}", _static),
        *login.routes(),
        Route(ROUTE_PREFIX, _to_overview),
        *(
            Route(prefix + each.path, partial(dispatcher.dispatch, each), methods=[each.method])
            for prefix in (ROUTE_PREFIX, "")
            for each in page_routes
        ),
    ]
    app = Starlette(routes=routes)
    app.state.reviews = reviews
    app.state.is_change = partial(_is_change, [(compile_path(each.path)[0], each) for each in page_routes])
    return DiscardUnreadBody(SecurityMiddleware(app, settings))


def _is_change(routes: Sequence[tuple[re.Pattern[str], PageRoute]], method: str, target: str) -> bool:
    path = urlsplit(target).path
    return next((route.is_change for pattern, route in routes if route.method == method and pattern.match(path)), False)


async def _static(request: Request) -> Response:
    if (file := static_files().get(request.path_params["name"])) is None:
        return Response(status_code=404)
    return Response(file.content, media_type=file.media_type, headers={"Cache-Control": "max-age=31536000, immutable"})


async def _to_overview(request: Request) -> Response:
    return RedirectResponse(url("/r", request.path_params["region"], ""), 303)


async def _no_such_page(page: Page) -> Response:
    return _error_page(page, NO_SUCH_PAGE)


def _error_page(page: Page, failure: Failure) -> Response:
    return page.render("error_fragment.html" if page.is_fragment else "error.html", failure=failure)


class Dispatcher:
    """Runs a page's handler after checking the session and the CSRF token, and turns its errors into pages."""

    def __init__(self, settings: Settings, sessions: Sessions, login: Login, navigation: Sequence[Section]) -> None:
        self._regions = {region.name: region for region in settings.regions}
        self._login = login
        self._settings = settings
        self._sessions = sessions
        self._navigation = navigation

    async def dispatch(self, route: PageRoute, request: Request) -> Response:
        handler = route.handler
        token = request.cookies.get(self._settings.cookie_name("session"), "")
        region, audited = split_place(request.path_params.get("region"))
        if region is not None and region not in self._regions:
            handler, region, audited = _no_such_page, None, ""
        if (session := await self._session(request, token, region)) is None:
            return _to_login(
                request, region, has_ended=bool(token) and not self._sessions.find(token, is_activity=False)
            )
        if audited and not session.caller.may_audit:
            handler, audited = _no_such_page, ""
        page = Page(request, session, self._settings, (), audited=audited)
        page.navigation = [section for section in self._navigation if section.is_for(page.caller)]
        failure = TOO_SLOW
        try:
            with trio.move_on_after(REQUEST_S_MAX):
                if not route.scopes and not audited:  # The page is about the caller's own account.
                    await session.learn_account()
                if _shows_account(page):
                    page.account = ShownAccount(page.caller.account)
                    if not (route.is_change and request.method == "POST"):  # That ends in a redirect.
                        page.account = await shown_account(session, page.caller.account)
                if not route.is_for(page.caller):
                    who = "An auditor" if audited else f"An access key with the scope {session.caller.scope}"
                    return _error_page(page, failure_of(AccessDeniedException(f"{who} can't use this page.")))
                return await _run(handler, page)
        except SESSION_ENDED:
            await self._sessions.close_in(token, session.region.name)
            return _to_login(request, region, has_ended=True)
        except (KeyclusterError, BadInput) as error:
            failure = failure_of(error)
        except ClientDisconnect:
            return Response(status_code=400)
        except Exception as error:  # noqa: BLE001
            # The exception's message is left out, because it may quote plaintext or a secret.
            stack = "".join(traceback.format_tb(error.__traceback__))
            _log.error("page failed", handler=handler.__qualname__, error=type(error).__name__, stack=stack)
            failure = INTERNAL_ERROR
        return _error_page(page, failure)

    async def _session(self, request: Request, token: str, region: str | None) -> Session | None:
        """A URL without a region gets the session of the login. Its CSRF token fits no other region's forms."""
        # A page that refreshes itself must not keep an unattended session alive, or open one.
        is_activity = "x-fragment" not in request.headers
        session = self._sessions.find(token, is_activity=is_activity, region=region)
        if session is None and region is not None and is_activity:
            return await self._login.join(request, self._regions[region])
        return session


def _shows_account(page: Page) -> bool:
    is_regional = any(each.is_for_operators and page.location.startswith(each.path) for each in page.navigation)
    return bool(page.caller.account) and not is_regional and not page.is_fragment


async def _run(handler: Handler, page: Page) -> Response:
    page.query = parse_fields(page.request.scope["query_string"])
    if page.request.method == "POST":
        page.form = await read_form(page.request)
        if not tokens_match(page.form.text("csrf_token"), page.session.csrf_token):
            return _error_page(page, STALE_FORM)
    return await handler(page)


def _to_login(request: Request, region: str | None, *, has_ended: bool) -> Response:
    if "x-fragment" in request.headers:
        return Response(status_code=401)
    target = b"?".join(filter(None, [request.scope["raw_path"], request.scope["query_string"]])).decode("latin-1")
    _, audited = split_place(request.path_params.get("region"))
    # Without its place, an audited account's path would open the operator's own account.
    target = url("/accounts/id", audited) if audited else without_region(target)
    wanted = target if request.method == "GET" and target != "/" else None
    return RedirectResponse(url("/login", next=wanted, region=region, ended="1" if has_ended else None), 303)
