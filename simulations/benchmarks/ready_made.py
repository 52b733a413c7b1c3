"""Prebuilt requests and logged-in sockets for the load generator (light.py), so that creating them isn't part of a
measurement."""

import json
import os
import socket
import ssl
import time

import msgspec

from keycluster.client.credentials import Credentials
from keycluster.cluster.wire.frames import (
    GREETING_BYTES_MAX,
    NONCE_BYTES,
    PROTOCOL_VERSION,
    Challenge,
    FrameSplitter,
    Hello,
    Proof,
    Request,
    Side,
    Welcome,
    certificate_fingerprint,
    decode_server_greeting,
    encode_greeting,
    encode_requests,
    prove,
    session_key,
)
from keycluster.cluster.wire.operations import EncryptRequest, GenerateDataKeyRequest
from keycluster.node.kms.serving.api.sigv4 import SERVICE, derive_signing_key
from keycluster.simulations.benchmarks.light import connect
from keycluster.simulations.benchmarks.processes import REGION
from keycluster.simulations.workload.aws_http import encode_request, signed_headers

PLAINTEXT = bytes(range(256)) * 4  # 1 KiB
DEADLINE_MS = 10_000


class LogInRefused(Exception):
    """The node rejected the load generator's login."""


def logged_in(address: str, access_key_id: str, secret: str) -> ssl.SSLSocket:
    """Opens a blocking connection to a node's native API and logs in. The server's proof isn't checked."""
    connected = connect(address, tls=True)
    if not isinstance(connected, ssl.SSLSocket):
        raise TypeError("the native port speaks TLS")
    hello = Hello(PROTOCOL_VERSION, access_key_id, os.urandom(NONCE_BYTES))
    challenge = _exchange(connected, encode_greeting(hello))
    if not isinstance(challenge, Challenge):
        raise LogInRefused(repr(challenge))
    fingerprint = certificate_fingerprint(connected.getpeercert(binary_form=True) or b"")
    key = session_key(secret)
    proof = prove(key, Side.CLIENT, hello=hello, challenge=challenge, certificate_sha256=fingerprint)
    welcome = _exchange(connected, encode_greeting(Proof(proof)))
    if not isinstance(welcome, Welcome):
        raise LogInRefused(repr(welcome))
    return connected


def _exchange(connected: socket.socket, greeting: bytes) -> object:
    connected.sendall(greeting)
    splitter = FrameSplitter(GREETING_BYTES_MAX)
    while True:
        received = connected.recv(16_384)
        if not received:
            raise LogInRefused("the connection was closed")
        if bodies := splitter.feed(received):
            return decode_server_greeting(bodies[0])


def native_unit(operation: str, key_id: str, *, requests: int = 1) -> bytes:
    """Returns a frame containing `requests` requests."""
    request: msgspec.Struct = (
        EncryptRequest(key_id=key_id, plaintext=PLAINTEXT)
        if operation == "Encrypt"
        else GenerateDataKeyRequest(key_id=key_id, key_spec="AES_256")
    )
    return native_frame(operation, request, requests=requests)


def native_frame(operation: str, request: msgspec.Struct, *, requests: int = 1) -> bytes:
    """Returns a frame that repeats any operation's request."""
    return encode_requests(
        [Request(number, operation, DEADLINE_MS, None, request) for number in range(1, requests + 1)]
    )


def signing_key(secret: str, day: str) -> bytes:
    """The signing key for this region and one day (`YYYYMMDD`)."""
    return derive_signing_key(secret.encode(), day=day.encode(), region=REGION.encode(), service=SERVICE)


def today() -> str:
    return time.strftime("%Y%m%d", time.gmtime())


def aws_unit(address: str, key_id: str, access_key_id: str, secret: str) -> bytes:
    """Returns a signed Encrypt request as boto3 sends it. Its timestamp is the current time, so it is valid for five
    minutes."""
    body = json.dumps({"KeyId": key_id, "Plaintext": msgspec.to_builtins(PLAINTEXT)}).encode()
    return aws_request(address, "Encrypt", body, Credentials(access_key_id, secret))


def aws_request(address: str, operation: str, body: bytes, credentials: Credentials, *, token: str = "") -> bytes:
    """Returns a signed HTTP request for any KMS operation. Temporary credentials need their session `token`."""
    headers = signed_headers(
        credentials,
        service="kms",
        region=REGION,
        host=address,
        target=f"TrentService.{operation}",
        body=body,
        wall_ns=time.time_ns(),
        token=token,
    )
    return encode_request(headers, body)
