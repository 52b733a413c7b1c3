"""An HTTP proxy that tunnels every CONNECT request to the requested port on loopback."""

import select
import socket
import socketserver
import threading
from contextlib import contextmanager, suppress

ESTABLISHED = b"HTTP/1.1 200 Connection established\r\nVia: test\r\n\r\n"


class ConnectProxy(socketserver.ThreadingTCPServer):
    daemon_threads = True

    def __init__(self):
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.address = f"127.0.0.1:{self.server_address[1]}"
        self.requests = []
        self.response = ESTABLISHED

    def finish_request(self, request, client_address):
        with suppress(OSError):
            self.requests.append(head := request.recv(16_384).decode())
            request.sendall(self.response)
            if self.response != ESTABLISHED:
                return
            with socket.create_connection(("127.0.0.1", int(head.split()[1].rpartition(":")[2]))) as server:
                other = {request: server, server: request}
                while (ready := select.select(other, [], [], 30)[0]) and (content := ready[0].recv(65_536)):
                    other[ready[0]].sendall(content)


@contextmanager
def connect_proxy():
    with ConnectProxy() as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.005,), daemon=True).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
