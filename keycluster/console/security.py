"""The checks and headers that apply to every request (docs/integrations/console.md).

`HEADERS` allow only the console's own scripts and styles, and forbid framing and caching. Every change is a POST with
the session's CSRF token. Plaintext is sent only in the body of a POST, and the log has no URLs or form fields.
"""

import hmac
from typing import Final

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import PlainTextResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from keycluster.console.settings import Settings

HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    "Cache-Control": "no-store",
    "X-Frame-Options": "DENY",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",  # With no-referrer, browsers would send forms with `Origin: null`.
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
}


class SecurityMiddleware:
    """Rejects unknown hosts (DNS rebinding) and cross-origin writes, and adds `HEADERS` to each response."""

    def __init__(self, app: ASGIApp, settings: Settings) -> None:
        self._app = app
        self._settings = settings
        self._headers = HEADERS | ({"Strict-Transport-Security": "max-age=31536000"} if settings.is_https else {})

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                for name, value in self._headers.items():
                    headers.setdefault(name, value)
            await send(message)

        await (self._rejection(scope) or self._app)(scope, receive, send_with_headers)

    def _rejection(self, scope: Scope) -> Response | None:
        headers = Headers(scope=scope)
        host = headers.get("host", "").lower()
        if host not in self._settings.hosts:
            return PlainTextResponse("The console doesn't serve this host name. Its --url option sets the name.\n", 421)
        origin = f"{'https' if self._settings.is_https else 'http'}://{host}"
        if scope["method"] not in ("GET", "HEAD") and headers.get("origin", origin) != origin:
            return PlainTextResponse("The console accepts forms only from its own pages.\n", 403)
        return None


def tokens_match(given: str, expected: str) -> bool:
    return bool(expected) and hmac.compare_digest(given.encode(), expected.encode())


def set_cookie(
    response: Response, settings: Settings, purpose: str, value: str, seconds: float, *, cross_site: bool = False
) -> None:
    """Sets a cookie that scripts can't read. Only a `cross_site` one is sent after a link from another site."""
    response.set_cookie(
        settings.cookie_name(purpose),
        value,
        max_age=int(seconds),
        secure=settings.is_https,
        httponly=True,
        samesite="lax" if cross_site else "strict",
    )
