"""Runs `keycluster kubernetes run-plugin`, and calls it with grpcio."""

import tempfile
from contextlib import contextmanager
from pathlib import Path

import grpc

from keycluster.kubernetes import kms_messages
from tests.support.processes import ServerProcess

CALL_S_MAX = 30


class Plugin:
    def __init__(self, socket, log, arguments):
        self.socket, self.log, self._arguments = socket, log, arguments
        self.process = None

    def start(self):
        self.log.unlink(missing_ok=True)
        self.process = ServerProcess(
            "kubernetes", "run-plugin", "--socket", f"unix://{self.socket}", *self._arguments, log=self.log
        )
        self.process.wait_for_line("plugin listens")

    def kill(self):
        self.process.end()

    def call(self, method, *, timeout=CALL_S_MAX, raw=None, **fields):
        """Returns the response message, or raises grpc.RpcError. `raw` replaces the encoded request."""
        request = getattr(kms_messages, f"{method}Request")(**fields).SerializeToString() if raw is None else raw
        with grpc.insecure_channel(f"unix://{self.socket}", options=[("grpc.enable_http_proxy", 0)]) as channel:
            response = channel.unary_unary(f"{kms_messages.SERVICE}/{method}")(request, timeout=timeout)
        return getattr(kms_messages, f"{method}Response").FromString(response)

    def failure(self, method, **fields):
        """Returns the status code's name and the message of a call that must fail."""
        try:
            self.call(method, **fields)
        except grpc.RpcError as error:
            return f"{error.code().name}: {error.details()}"
        raise AssertionError(f"{method} succeeded")


@contextmanager
def kms_plugin(*arguments):
    with tempfile.TemporaryDirectory() as directory:  # pytest's directories are too long for a socket's path.
        plugin = Plugin(Path(directory, "kms.sock"), Path(directory, "log"), arguments)
        try:
            plugin.start()
            yield plugin
        finally:
            plugin.kill()
