"""Login by access key, one-time link or OpenID Connect; logout; and switching regions."""

import math
import re
import secrets
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final

import structlog
import trio
from starlette.requests import ClientDisconnect, Request
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.routing import Route

from keycluster.client import errors, system
from keycluster.client.credentials import Credentials
from keycluster.console.failures import Failure, failure_of
from keycluster.console.formatting import url
from keycluster.console.forms import BadInput, Fields, parse_fields, read_form
from keycluster.console.login_limit import LoginLimit
from keycluster.console.oidc import CALLBACK_PATH, LOGIN_S_MAX, BrowserLogin, OidcFailed
from keycluster.console.page import Page
from keycluster.console.regions import path_in
from keycluster.console.security import set_cookie, tokens_match
from keycluster.console.sessions import Caller, Session, Sessions, TooManySessions, digest
from keycluster.console.settings import RegionAddress, Settings
from keycluster.console.templating import templates
from keycluster.console.unread_body import BODY_S_MAX

FORM_BYTES_MAX: Final = 16 * 1024
FORM_COOKIE_S: Final = 24 * 3600
ATTEMPT_S_MAX: Final = BODY_S_MAX
LOCAL_PATH: Final = re.compile(r"/(?!/)[!-\[\]-~]{0,2000}")
"""Printable ASCII without backslashes. Browsers read `//host` and `/\\host` as another site."""

WRONG_KEY: Final = Failure(401, "Login failed", "The access key ID or its secret is wrong, or the key is inactive.")
STALE_FORM: Final = Failure(400, "The form has expired", "Try again. The console needs cookies.")
SPENT_LINK: Final = Failure(401, "This link was already used", "A login link works once. Log in with an access key.")
TOO_MANY_ATTEMPTS: Final = Failure(429, "Too many failed logins", "Wait a minute, then try again.")
TOO_SLOW: Final = Failure(504, "The login took too long", "Try again.")

Attempt = Callable[[Request, Fields], Awaitable[Response | Failure]]
_log = structlog.get_logger()


def local_path(wanted: str) -> str:
    """Returns the page to show after a login. It is never on another site."""
    return wanted if LOCAL_PATH.fullmatch(wanted) else "/"


class _TooManyAttempts(Exception):
    pass


class Login:
    def __init__(self, settings: Settings, sessions: Sessions) -> None:
        self._settings = settings
        self._sessions = sessions
        self._limits = defaultdict[str, LoginLimit](LoginLimit)
        self._log_limits = defaultdict[Attempt, LoginLimit](LoginLimit)
        self._links: dict[bytes, Credentials] = {}
        self._oidc = None if settings.oidc is None else BrowserLogin(settings.oidc, settings.url)

    def routes(self) -> list[Route]:
        routes = [
            Route("/login", self._show),
            Route("/login", partial(self._attempt, self._with_access_key), methods=["POST"]),
            Route("/login/link", partial(self._attempt, self._with_link)),
        ]
        if self._oidc is not None:
            routes.append(Route("/login/oidc", partial(self._attempt, partial(self._to_provider, self._oidc))))
            routes.append(Route(CALLBACK_PATH, partial(self._attempt, partial(self._from_provider, self._oidc))))
        return routes

    def add_link(self, code: str, credentials: Credentials) -> str:
        """Lets the first visitor with this secret code log in with the credentials. Returns the link."""
        self._links[digest(code)] = credentials
        return self._settings.url + url("/login/link", code=code)

    async def _show(self, request: Request) -> Response:
        try:
            return self._form(request, parse_fields(request.scope["query_string"]))
        except BadInput as error:
            return self._form(request, Fields(), failure_of(error))

    def _form(self, request: Request, fields: Fields, failure: Failure | None = None) -> Response:
        # There is no session yet, so the CSRF token is compared with a cookie.
        token = self._cookie(request, "login") or secrets.token_urlsafe()
        content = (
            templates()
            .get_template("login.html")
            .render(
                settings=self._settings,
                csrf_token=token,
                failure=failure,
                next=local_path(fields.text("next")),
                region=fields.text("region"),
                has_ended="ended" in fields,
            )
        )
        response = HTMLResponse(content, 200 if failure is None else failure.status)
        set_cookie(response, self._settings, "login", token, FORM_COOKIE_S)
        return response

    @contextmanager
    def _limited(self, request: Request, step: str) -> Iterator[None]:
        """Runs a call to the region or the provider under the step's own rate limit. An exception is a failure.

        Any site can make a browser send requests here. So a step first checks its fields and its CSRF token or state:
        failures that were counted before that would let another site lock the login.
        """
        limit, source = self._limits[step], _source_of(request)
        if not limit.admit(source, system.machine_seconds()):
            raise _TooManyAttempts
        yield
        limit.refund(source)

    async def _attempt(self, attempt: Attempt, request: Request) -> Response:
        """Runs a login step. If it fails, shows the form with the reason."""
        if request.method == "HEAD":  # A link checker must not use up a link.
            return Response()
        source, fields = _source_of(request), Fields()
        result: Response | Failure = TOO_SLOW
        try:
            with trio.move_on_after(ATTEMPT_S_MAX):
                is_form = request.method == "POST"
                fields = (
                    await read_form(request, FORM_BYTES_MAX) if is_form else parse_fields(request.scope["query_string"])
                )
                result = await attempt(request, fields)
        except _TooManyAttempts:
            result = TOO_MANY_ATTEMPTS
        except errors.UnrecognizedClientException, errors.InvalidSignatureException:
            result = WRONG_KEY
        except (errors.KeyclusterError, BadInput) as error:
            result = failure_of(error)
        except OidcFailed as error:
            result = Failure(401, "Login failed", str(error))
        except TooManySessions as error:
            result = Failure(503, "Too many sessions", str(error))
        except ClientDisconnect:
            return Response(status_code=400)
        if isinstance(result, Failure):
            if self._log_limits[attempt].admit(source, system.machine_seconds()):
                _log.warning("login failed", source=source, reason=result.message)
            return self._form(request, fields, result)
        return result

    async def _with_access_key(self, request: Request, form: Fields) -> Response | Failure:
        if not tokens_match(form.text("csrf_token"), self._cookie(request, "login")):
            return STALE_FORM
        credentials = Credentials(form.text("access_key_id"), form.text("secret_access_key"))
        if not re.fullmatch(r"[!-~]{1,128}", credentials.access_key_id):
            return WRONG_KEY
        region = self._region(form)
        response = RedirectResponse(path_in(region.name, local_path(form.text("next"))), 303)
        with self._limited(request, "access key"):
            return await self._start_session(request, response, region, credentials)

    async def _with_link(self, request: Request, query: Fields) -> Response | Failure:
        """Has no rate limit: the code is too long to guess, and a wrong one causes no call."""
        if (credentials := self._links.pop(digest(query.text("code")), None)) is None:
            return SPENT_LINK
        region = self._region(query)
        return await self._start_session(request, _continue_to(path_in(region.name, "/")), region, credentials)

    async def _to_provider(self, oidc: BrowserLogin, request: Request, query: Fields) -> Response:
        if request.headers.get("sec-fetch-site") in ("cross-site", "same-site"):
            return self._form(request, query)  # Another site could repeat a failing login until the limit is reached.
        assert self._settings.oidc is not None
        roles, scopes = self._settings.oidc.roles, self._settings.oidc.operator_scopes
        if roles and "scope" not in query:
            choice = query.choice("role", roles, roles[0])
        else:
            choice = query.choice("scope", scopes, next(iter(scopes), ""))
        region, next_path = self._region(query).name, local_path(query.text("next"))
        with self._limited(request, "discovery"):
            location, cookie = await oidc.begin(choice=choice, region=region, next_path=next_path)
        response = RedirectResponse(location, 303)
        set_cookie(response, self._settings, "oidc", cookie, LOGIN_S_MAX, cross_site=True)
        return response

    async def _from_provider(self, oidc: BrowserLogin, request: Request, query: Fields) -> Response:
        cookie = self._cookie(request, "oidc")
        pending = oidc.check_callback(query, cookie)
        region = self._region(Fields([("region", pending.region)]))
        response = _continue_to(path_in(region.name, pending.next))
        set_cookie(response, self._settings, "oidc", "", 0, cross_site=True)
        with self._limited(request, "identity token"):
            started = await oidc.finish(query.text("code"), cookie, pending.choice, region)
            return await self._start_session(
                request, response, region, started.credentials, until=started.expires, caller=started.caller
            )

    async def _start_session(
        self,
        request: Request,
        response: Response,
        region: RegionAddress,
        credentials: Credentials,
        *,
        until: float = math.inf,
        caller: Caller | None = None,
    ) -> Response:
        previous = self._cookie(request, "session")
        token = await self._sessions.open(region, credentials, until=until, previous=previous, caller=caller)
        _log_login(request, region, credentials)
        set_cookie(response, self._settings, "session", token, self._settings.session_s)
        return response

    async def log_out(self, page: Page) -> Response:
        await self._sessions.close(self._cookie(page.request, "session"))
        response = RedirectResponse("/login", 303)
        set_cookie(response, self._settings, "session", "", 0)
        return response

    async def switch_region(self, page: Page) -> Response:
        return page.redirect(path_in(self._region(page.form).name, "/"))

    async def join(self, request: Request, region: RegionAddress) -> Session | None:
        """Logs in to a further region with the browser's access key. Returns None if the region doesn't accept it."""
        with trio.move_on_after(ATTEMPT_S_MAX), suppress(errors.KeyclusterError, TooManySessions):
            if session := await self._sessions.join(self._cookie(request, "session"), region):
                _log_login(request, region, session.credentials)
            return session
        return None

    def _region(self, fields: Fields) -> RegionAddress:
        regions = {region.name: region for region in self._settings.regions}
        return regions[fields.choice("region", regions, self._settings.regions[0].name)]

    def _cookie(self, request: Request, purpose: str) -> str:
        return request.cookies.get(self._settings.cookie_name(purpose), "")


def _log_login(request: Request, region: RegionAddress, credentials: Credentials) -> None:
    """The audit trail has the console's address as the source, so this line links it to the browser's."""
    _log.info("login", source=_source_of(request), region=region.name, access_key_id=credentials.access_key_id)


def _source_of(request: Request) -> str:
    return request.client.host if request.client else ""


def _continue_to(path: str) -> Response:
    """Returns a page that goes on to `path`.

    A redirect wouldn't do: after a navigation from another site, browsers withhold SameSite=Strict cookies from it.
    """
    return HTMLResponse(templates().get_template("logged_in.html").render(path=path))
