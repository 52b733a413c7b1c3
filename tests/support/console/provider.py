"""An OpenID Connect provider that logs everybody in without asking, and the role that trusts it."""

import hashlib
import json
import secrets
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler
from urllib.parse import parse_qsl, urlencode, urlsplit

from tests.support.identity_machine import trust_policy
from tests.support.issuer_server import IssuerServer, redirect, response
from tests.support.token_issuer import TokenIssuer, encoded

CLIENT_ID = "console"


class Provider(IssuerServer):
    def __init__(self) -> None:
        super().__init__("127.0.0.1")
        self.describe(authorization_endpoint=f"{self.url}/authorize", token_endpoint=f"{self.url}/token")
        self.signer = TokenIssuer()
        self.claims: dict = {}
        """Replaces claims of the tokens."""
        self.codes: dict[str, dict[str, str]] = {}

    def finish_request(self, request, client_address):
        request.settimeout(30)
        with suppress(OSError), self._tls.wrap_socket(request, server_side=True) as connection:
            _Handler(connection, client_address, self)


class _Handler(BaseHTTPRequestHandler):
    server: Provider

    def do_GET(self):
        parts = urlsplit(self.path)
        if parts.path != "/authorize":
            self.wfile.write(self.server.responses[parts.path])
            return
        query, code = dict(parse_qsl(parts.query)), secrets.token_urlsafe()
        self.server.codes[code] = query
        self.wfile.write(redirect(f"{query['redirect_uri']}?{urlencode({'code': code, 'state': query['state']})}"))

    def do_POST(self):
        form = dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode()))
        asked = self.server.codes.pop(form["code"], None)
        if asked is None or asked["code_challenge"] != encoded(hashlib.sha256(form["code_verifier"].encode()).digest()):
            self.wfile.write(response(b'{"error": "invalid_grant"}', "400 Bad Request"))
            return
        claims = {"sub": "alice", "email": "alice@example.com", "aud": CLIENT_ID, "nonce": asked["nonce"]}
        token = self.server.token(self.server.signer, **claims | self.server.claims)
        self.wfile.write(response(json.dumps({"id_token": token}).encode()))


@contextmanager
def running_provider() -> Iterator[Provider]:
    with Provider() as provider:
        thread = threading.Thread(target=provider.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield provider
        finally:
            provider.shutdown()
            thread.join()


def trusting_role(account, issuer: str, keys: bytes, name: str) -> str:
    """Registers the issuer with an operator's account, and returns the ARN of a new role that alice may assume."""
    account.client.register_issuer(url=issuer, audiences=[CLIENT_ID], keys=keys)
    host = issuer.removeprefix("https://")
    federated = {"Federated": f"arn:aws:iam::{account.id}:oidc-provider/{host}"}
    trust = trust_policy(
        federated, "sts:AssumeRoleWithWebIdentity", **{f"{host}:sub": "alice", f"{host}:aud": CLIENT_ID}
    )
    return account.client.iam.create_role(role_name=name, assume_role_policy_document=trust).role.arn
