"""Uploads of large files."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from keycluster.cluster.environment import Bucket
from keycluster.node.common.object_stores.bucket import PART_BYTES, S3Bucket
from tests.support.node.common.system.s3_server import CREDENTIALS, without_proxies

OVERLAP_WAIT_S = 0.3


@pytest.mark.slow
async def test_parts_do_not_share_the_link(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each part has a deadline, which concurrent parts would all miss on a slow link."""
    without_proxies(monkeypatch)
    link, overlapped, sizes, shown = threading.Lock(), threading.Event(), [], []

    class Store(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_PUT(self) -> None:
            if link.locked():
                overlapped.set()
            with link:
                sizes.append(len(self.rfile.read(int(self.headers["Content-Length"]))))
                overlapped.wait(OVERLAP_WAIT_S)
            self.respond(b"")

        def do_POST(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self.respond(b"<Result><UploadId>u</UploadId><ETag>e</ETag></Result>")

        def respond(self, body: bytes) -> None:
            self.send_response(200)
            self.send_header("ETag", '"e"')
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    size = 3 * PART_BYTES + 1
    (tmp_path / "file").write_bytes(bytes(size))
    with ThreadingHTTPServer(("127.0.0.1", 0), Store) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            environment = {**CREDENTIALS, "AWS_ENDPOINT_URL_S3": f"http://127.0.0.1:{server.server_port}"}
            await S3Bucket(Bucket("backups"), environment).upload("name", tmp_path / "file", size, shown.append)
        finally:
            server.shutdown()
    assert not overlapped.is_set()
    assert sum(sizes) == shown[-1] == size
