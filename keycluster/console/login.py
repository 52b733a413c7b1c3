"""Login and logout."""

import secrets

from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.routing import Route

from keycluster.client import errors
from keycluster.client.endpoints import Credentials
from keycluster.console.failures import Failure, failure_of
from keycluster.console.forms import read_form
from keycluster.console.security import set_cookie, tokens_match
from keycluster.console.sessions import Sessions
from keycluster.console.settings import Settings
from keycluster.console.templating import templates


class Login:
    def __init__(self, settings: Settings, sessions: Sessions) -> None:
        self._settings = settings
        self._sessions = sessions

    def routes(self) -> list[Route]:
        return [Route("/login", self._show), Route("/login", self._with_access_key, methods=["POST"])]

    async def _show(self, request: Request, failure: Failure | None = None) -> Response:
        token = request.cookies.get(self._settings.cookie_name("login")) or secrets.token_urlsafe()
        content = templates().get_template("login.html").render(csrf_token=token, failure=failure)
        response = HTMLResponse(content, 200 if failure is None else failure.status)
        set_cookie(response, self._settings, "login", token, 3600)
        return response

    async def _with_access_key(self, request: Request) -> Response:
        form = await read_form(request)
        if not tokens_match(form.text("csrf_token"), request.cookies.get(self._settings.cookie_name("login"), "")):
            return await self._show(request, Failure(403, "The form has expired", "Try again."))
        credentials = Credentials(form.text("access_key_id"), form.text("secret_access_key"))
        try:
            token = await self._sessions.open(self._settings.regions[0], credentials)
        except errors.KeyclusterError as error:
            return await self._show(request, failure_of(error))
        response = RedirectResponse("/", 303)
        set_cookie(response, self._settings, "session", token, self._settings.session_s)
        return response
