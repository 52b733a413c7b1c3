"""S3 servers on loopback: moto's, and one with configurable misbehaviour."""

import re
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import boto3
import pytest

SECRET = "not-to-be-shown-anywhere"
CREDENTIALS = {"AWS_ACCESS_KEY_ID": "AKIAEXAMPLE", "AWS_SECRET_ACCESS_KEY": SECRET}


def without_proxies(monkeypatch: pytest.MonkeyPatch) -> None:
    """Removes the machine's proxy settings, so that requests go straight to loopback."""
    for name in ("HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.lower(), raising=False)


@contextmanager
def moto_server(*buckets: str) -> Iterator[str]:
    """Runs moto's server with these buckets and yields its address. It accepts any credentials."""
    server = subprocess.Popen(
        [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", "0"],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        assert server.stderr is not None
        address = next(found[0] for line in server.stderr if (found := re.search(r"http://127\.0\.0\.1:\d+", line)))
        # Drains the pipe, or the server would block on it.
        threading.Thread(target=server.stderr.read, daemon=True).start()
        for bucket in buckets:
            s3_client(address).create_bucket(Bucket=bucket)
        yield address
    finally:
        server.terminate()
        server.wait(10)


def s3_client(address: str) -> Any:
    return boto3.client(
        "s3",
        endpoint_url=address,
        region_name="us-east-1",
        aws_access_key_id=CREDENTIALS["AWS_ACCESS_KEY_ID"],
        aws_secret_access_key=SECRET,
    )


class Misbehaving(BaseHTTPRequestHandler):
    """An S3 handler that ignores `If-None-Match` and misbehaves as `does` specifies."""

    protocol_version = "HTTP/1.1"
    does = ""
    conditional_put: tuple[int, bytes] | None = None
    """The response to a PUT with `If-None-Match`."""
    overwrite: tuple[int, bytes] | None = None
    """The response to a PUT of an existing object."""
    may_list = may_get = True
    closes_after_conflict = is_spent = False
    """Like MinIO, it then closes the connection. Here it always does so after the client has sent its next PUT."""
    objects: dict[str, bytes]
    requests: list[str]
    checksums: set[str]

    def do_PUT(self) -> None:
        content = self.rfile.read(int(self.headers["Content-Length"]))
        self.requests.append(f"PUT {self.path}")
        self.checksums.add(self.headers["x-amz-checksum-sha256"])
        if self.is_spent:
            self.close_connection = True
        elif self.closes_after_conflict and self.path in self.objects:
            self.answer(412, b"<Error><Code>PreconditionFailed</Code></Error>")
            self.is_spent = True
        elif self.conditional_put is not None and "If-None-Match" in self.headers:
            self.answer(*self.conditional_put)
        elif self.overwrite is not None and self.path in self.objects:
            self.answer(*self.overwrite)
        elif not self.misbehaves():
            self.objects[self.path] = content
            self.answer(200, b"")

    def do_GET(self) -> None:
        self.requests.append(f"GET {self.path}")
        type(self).last_headers = self.headers
        if self.misbehaves():
            return
        if not self.may_get or not (self.may_list or self.path in self.objects):
            self.answer(403, b"<Error><Code>AccessDenied</Code></Error>")
        elif self.path in self.objects:
            self.answer(200, self.objects[self.path])
        else:
            self.answer(404, b"<Error><Code>NoSuchKey</Code></Error>")

    def do_CONNECT(self) -> None:
        """Acts as a proxy that refuses the tunnel."""
        self.requests.append(f"CONNECT {self.path} {self.headers['Proxy-Authorization']}")
        self.answer(403, b"")

    def do_POST(self) -> None:
        """Denies a DeleteObjects request as S3 does: with status 200, and an error for the object."""
        (key,) = re.findall(rb"<Key>.*</Key>", self.rfile.read(int(self.headers["Content-Length"])))
        error = b"<Error>%b<Code>AccessDenied</Code><Message>Access Denied.</Message></Error>" % key
        self.answer(200, b"<DeleteResult>%b</DeleteResult>" % error)

    def misbehaves(self) -> bool:
        """Misbehaves as configured. Returns whether that has dealt with the request."""
        if self.does == "hangs":
            time.sleep(1.5)
        elif self.does == "trickles":
            with suppress(OSError):
                for byte in b"HTTP/1.1 200 OK\r\n":
                    time.sleep(0.1)
                    self.wfile.write(bytes([byte]))
            self.close_connection = True
        elif self.does == "closes":
            self.close_connection = True
        elif self.does == "closes once":
            type(self).does, self.close_connection = "", True
            return True
        elif self.does == "without ETag":
            self.send_response(200)
            self.send_header("Content-Length", "0")
            self.end_headers()
        elif self.does:
            status, _, code = self.does.partition(" ")
            self.answer(int(status), f"<Error><Code>{code}</Code><Message>{SECRET}</Message></Error>".encode())
        return bool(self.does)

    def answer(self, status: int, content: bytes) -> None:
        self.send_response(status)
        for name, value in (("ETag", '"1"'), ("Last-Modified", "Mon, 21 Sep 2026 04:05:06 GMT")):
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *_what: object) -> None:
        pass


@contextmanager
def misbehaving(does: str = "", *, tls: ssl.SSLContext | None = None) -> Iterator[tuple[str, type[Misbehaving]]]:
    """Runs a misbehaving server. Yields its address and its state."""
    state = type("State", (Misbehaving,), {"does": does, "objects": {}, "requests": [], "checksums": set()})
    with ThreadingHTTPServer(("127.0.0.1", 0), state) as server:
        server.daemon_threads = True
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield f"http{'s' if tls else ''}://127.0.0.1:{server.server_port}", state
        finally:
            server.shutdown()
            thread.join()
