"""A small provider for the device flow, whose responses a test can script. It rotates refresh tokens strictly."""

import hashlib
import json
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler
from urllib.parse import parse_qsl

from tests.support.issuer_server import IssuerServer, response
from tests.support.token_issuer import TokenIssuer, encoded

CLIENT_ID = "keycluster"


class DeviceProvider(IssuerServer):
    def __init__(self) -> None:
        super().__init__("127.0.0.1")
        self.signer = TokenIssuer()
        self.reset()

    def reset(self) -> None:
        self.offer()
        self.claims = {"sub": "alice", "email": "alice@example.com", "groups": ["developers"]}
        self.started: dict = {}
        """Replaces fields of the device authorisation response."""
        self.script: list[str | bytes] = []
        """Error codes or whole responses, which the next requests for tokens get instead."""
        self.clock_offset_s = 0
        self.gives_refresh_tokens = True
        self.after_rotation: Callable[[], object] = lambda: None
        """Runs before the response with a new refresh token is sent."""
        self.refresh_token: str | None = None
        self.grants: list[str] = []
        self.secrets: list[str] = []
        """All that it has issued, and that no output may contain."""

    def offer(self, **changed: str | None) -> None:
        paths = {"token": "token", "device_authorization": "device", "revocation": "revoke"}
        self.describe(**{f"{name}_endpoint": f"{self.url}/{path}" for name, path in paths.items()} | changed)

    def identity_token(self) -> str:
        now = time.time_ns() + self.clock_offset_s * 10**9
        claims = {"iss": self.url, "aud": CLIENT_ID, "jti": secrets.token_hex()} | self.claims
        self.secrets.append(token := self.signer.token(self.signer.claims(now, **claims)))
        return token

    def _secret(self) -> str:
        self.secrets.append(secret := secrets.token_urlsafe())
        return secret

    def answer(self, path: str, form: dict[str, str]) -> bytes:
        assert form["client_id"] == CLIENT_ID
        if path == "/device":
            self._challenge, self._device_code = form["code_challenge"], self._secret()
            fields = {"user_code": "WDJB-MJHT", "verification_uri": f"{self.url}/activate", "expires_in": 600}
            return _json(fields | {"device_code": self._device_code} | self.started)
        if path == "/revoke":
            self.refresh_token = None if form["token"] == self.refresh_token else self.refresh_token
            return response()
        if self.script:
            scripted = self.script.pop(0)
            return scripted if isinstance(scripted, bytes) else _json({"error": scripted}, "400 Bad Request")
        is_refresh = form["grant_type"] == "refresh_token"
        if is_refresh and form["refresh_token"] != self.refresh_token:
            self.refresh_token = None
            refusal = {"error": "invalid_grant", "error_description": f"unknown token {form['refresh_token']}"}
            return _json(refusal, "400 Bad Request")
        if not is_refresh:
            assert form["device_code"] == self._device_code
            assert encoded(hashlib.sha256(form["code_verifier"].encode()).digest()) == self._challenge
        self.grants.append("refresh" if is_refresh else "device")
        self.refresh_token = self._secret() if self.gives_refresh_tokens else None
        tokens = _json({"id_token": self.identity_token(), "refresh_token": self.refresh_token})
        if is_refresh:
            self.after_rotation()
        return tokens

    def finish_request(self, request, client_address):
        request.settimeout(30)
        with suppress(OSError), self._tls.wrap_socket(request, server_side=True) as connection:
            _Handler(connection, client_address, self)


def _json(fields: dict, status: str = "200 OK") -> bytes:
    return response(json.dumps(fields).encode(), status)


class _Handler(BaseHTTPRequestHandler):
    server: DeviceProvider

    def do_GET(self):
        self.server.requests.append(self.path)
        found = self.server.responses[self.path]
        for part in found() if callable(found) else [found]:
            self.wfile.write(part)

    def do_POST(self):
        self.server.requests.append(self.path)
        form = dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode()))
        self.wfile.write(self.server.answer(self.path, form))


@contextmanager
def device_provider() -> Iterator[DeviceProvider]:
    with DeviceProvider() as provider:
        thread = threading.Thread(target=provider.serve_forever, args=(0.005,))
        thread.start()
        try:
            yield provider
        finally:
            provider.stopping.set()
            provider.shutdown()
            thread.join()
