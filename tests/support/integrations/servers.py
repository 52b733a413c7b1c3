"""Runs a recipe's server in the background."""

import socket
from contextlib import contextmanager

from tests.support.ports import free_port
from tests.support.waiting import wait_for


@contextmanager
def server(shell, script, name, port):
    """Starts the script with its output in `NAME.log`, and waits until it listens at `port`, if there is one."""
    log = shell.directory / f"{name}.log"

    def listens():
        assert process.poll() is None, log.read_text()[-4000:]
        with socket.socket() as probe:
            return port is None or probe.connect_ex(("127.0.0.1", port)) == 0

    with log.open("w") as output, shell.start(script, output) as process:
        wait_for(listens, explain=lambda: log.read_text()[-4000:])
        yield


def seaweedfs_options(s3_port):
    """Returns the options that give `weed server` free ports and small volumes, and keep it from calling home."""
    ports = {name: free_port() for name in ("master", "volume", "filer")} | {"s3": s3_port}
    options = "".join(f" -{name}.port {port} -{name}.port.grpc {free_port()}" for name, port in ports.items())
    options += " -s3.port.iceberg 0 -master.telemetry=false -volume.minFreeSpace 10MiB -master.volumeSizeLimitMB 10"
    return options + " -filer.localSocket filer.sock -s3.localSocket s3.sock"
