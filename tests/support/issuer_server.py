"""An OpenID Connect provider on loopback, with real TLS. A test can replace the response for any path.

with issuer_server(TokenIssuer()) as server:
    server.publish(TokenIssuer(key_id="next", number=1))
    server.responses["/keys"] = redirect("/other")
"""

import json
import socketserver
import ssl
import tempfile
import threading
import time
from contextlib import contextmanager, suppress
from pathlib import Path

from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_der_private_key

from keycluster.node.common.identity import pki
from keycluster.node.common.system.environment import RealEntropy
from tests.support.token_issuer import key_set

DOCUMENT = "/.well-known/openid-configuration"
HANG = object()
"""A response that is never sent."""


def response(body=b"", status="200 OK", headers=()):
    lines = [f"HTTP/1.1 {status}", f"Content-Length: {len(body)}", *headers, "", ""]
    return "\r\n".join(lines).encode() + body


def redirect(location):
    return response(status="302 Found", headers=[f"Location: {location}"])


class IssuerServer(socketserver.ThreadingTCPServer):
    """Serves `responses`, which maps a path to bytes, to a function that yields them, or to `HANG`."""

    def __init__(self, host):
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.address = f"127.0.0.1:{self.server_address[1]}"
        self.url = f"https://{self.address}"
        self.requests = []
        self.sent_bytes = 0
        self.bearer_token = None
        self.stopping = threading.Event()
        self.responses = {}
        self.describe()
        entropy, now = RealEntropy(), time.time_ns()
        authority = pki.new_authority(pki.AuthorityName.CLIENT, f"i{self.server_address[1]}", entropy=entropy, now=now)
        key = pki.new_private_key(entropy)
        certificate = pki.issue_certificate(
            authority, node="issuer", public_key=pki.public_key_of_private(key), hosts=(host,), entropy=entropy, now=now
        )
        self.ca, self.ca_pem = authority.certificate, ssl.DER_cert_to_PEM_cert(authority.certificate)
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        with tempfile.TemporaryDirectory() as directory:
            pem = load_der_private_key(key, None).private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
            Path(directory, "pem").write_bytes(ssl.DER_cert_to_PEM_cert(certificate).encode() + pem)
            self._tls.load_cert_chain(Path(directory, "pem"))

    def describe(self, **fields):
        document = {"issuer": self.url, "jwks_uri": f"{self.url}/keys"} | fields
        self.responses[DOCUMENT] = response(json.dumps(document).encode())

    def publish(self, *issuers, delay=0.0):
        """`delay` is the number of seconds that each request for the keys takes."""
        keys = response(key_set(*issuers))

        def delayed():
            self.stopping.wait(delay)
            yield keys

        self.responses["/keys"] = delayed if delay else keys

    def token(self, issuer, **claims):
        return issuer.token(issuer.claims(time.time_ns(), **{"iss": self.url} | claims))

    def finish_request(self, request, client_address):
        request.settimeout(30)
        with suppress(OSError), self._tls.wrap_socket(request, server_side=True) as connection:
            head = connection.recv(16_384).decode()
            path = "".join(head.split()[1:2])
            self.requests.append(path)
            found = self.responses.get(path, response(status="404 Not Found"))
            if self.bearer_token and f"\r\nAuthorization: Bearer {self.bearer_token}\r\n" not in head:
                found = response(status="401 Unauthorized")
            if found is HANG:
                self.stopping.wait(30)
                return
            for part in found() if callable(found) else [found]:
                connection.sendall(part)
                self.sent_bytes += len(part)


@contextmanager
def issuer_server(*issuers, host="127.0.0.1"):
    """Yields a server that publishes these issuers' keys. Its certificate is for `host`."""
    with IssuerServer(host) as server:
        server.publish(*issuers)
        threading.Thread(target=server.serve_forever, args=(0.005,), daemon=True).start()
        try:
            yield server
        finally:
            server.stopping.set()
            server.shutdown()
