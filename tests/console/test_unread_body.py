"""Requests that the console responds to without reading their whole body."""

import select
import time
from contextlib import contextmanager
from http.client import HTTPConnection, HTTPResponse
from urllib.parse import urlsplit

import pytest
from starlette.responses import Response

from keycluster.console import unread_body
from keycluster.console.forms import FORM_BYTES_MAX, FORM_TYPE
from tests.support.console.site import WAIT_S_MAX

pytestmark = pytest.mark.slow

REFUSALS = {
    "no session": ("/region", {}, 303),
    "too large": ("/login", {}, 400),
    "wrong type": ("/login", {"Content-Type": "application/json"}, 400),
    "wrong origin": ("/login", {"Origin": "http://other.test"}, 403),
    "wrong method": ("/static/x", {}, 405),
}


@contextmanager
def started_post(site, path, size, headers):
    connection = HTTPConnection(urlsplit(site.url).netloc, timeout=WAIT_S_MAX)
    try:
        connection.request("POST", path, headers={"Content-Length": str(size), "Content-Type": FORM_TYPE} | headers)
        yield connection
    finally:
        connection.close()


@pytest.mark.parametrize(("path", "headers", "status"), REFUSALS.values(), ids=REFUSALS)
def test_a_refusal_arrives_and_the_connection_stays_usable(site, path, headers, status):
    body = b"x" * (8 * FORM_BYTES_MAX)
    with started_post(site, path, len(body), headers) as connection:
        connection.send(body[:-1])
        select.select([connection.sock], [], [], 0.3)  # Time for a response that comes too early.
        connection.send(body[-1:])
        response = connection.getresponse()
        response.read()
        assert (response.status, response.will_close) == (status, False)
        connection.request("GET", "/login")
        assert connection.getresponse().status == 200


def test_a_stalled_body_gets_the_response_and_a_closed_connection(site, monkeypatch):
    monkeypatch.setattr(unread_body, "BODY_S_MAX", 0.2)
    with started_post(site, "/region", 2, {}) as connection:
        connection.send(b"x")
        response = HTTPResponse(connection.sock)
        response.begin()
        assert (response.status, response.will_close) == (303, True)
        assert (response.read(), connection.sock.recv(1)) == (b"", b"")


def test_an_endless_body_loses_its_connection(site, monkeypatch):
    monkeypatch.setattr(unread_body, "BODY_S_MAX", 0.2)
    with started_post(site, "/region", 1 << 50, {}) as connection, pytest.raises(ConnectionError):
        send_for(connection, WAIT_S_MAX)
    with started_post(site, "/region", 0, {}) as other:
        assert other.getresponse().status == 303


async def test_a_client_that_has_left_isn_t_an_error():
    async def receive():
        return {"type": "http.disconnect"}

    async def send(_):
        raise OSError  # As ASGI 2.4 requires of the server.

    await unread_body.DiscardUnreadBody(Response())({"type": "http"}, receive, send)


def send_for(connection, seconds):
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        connection.send(b"x" * FORM_BYTES_MAX)
