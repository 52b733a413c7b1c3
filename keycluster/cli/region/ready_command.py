"""`keycluster node ready`: a health check for containers, whose image has no HTTP client."""

import argparse
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from keycluster.cli.common.connection import read_region
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import CommandFailed, Output

DESCRIPTION: Final = (
    "Requests /ready from a node's monitoring port. The exit status is 0 if the node is ready, and otherwise 1, with "
    "the reason. The request needs no credentials, and the port's certificate is not verified."
)
TIMEOUT_S: Final = 3.0
REASON_BYTES_MAX: Final = 200
_LOOPBACK_FOR: Final = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104  # Only compared, never bound.


def add_to(commands: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    parser = noun(commands, "node").add_parser(
        "ready", help="check whether a node is ready to serve", description=DESCRIPTION
    )
    parser.add_argument("--json", action="store_true", help="print JSON")
    node = parser.add_mutually_exclusive_group(required=True)
    node.add_argument("--config", type=Path, metavar="FILE", help="the configuration of a local node or HSM node")
    node.add_argument("--dir", type=Path, metavar="DIR", help="check all nodes of this `keycluster dev` directory")
    node.add_argument("--url", metavar="URL", help="a monitoring port, as in https://HOST:7900")
    parser.set_defaults(run=_run)


def _run(options: argparse.Namespace, output: Output) -> None:
    if options.config is not None:
        urls = [_configured_url(options.config)]
    else:
        urls = [options.url] if options.dir is None else _dev_urls(options.dir)
    for url in urls:
        _check(url)
    output.result({"Ready": True}, lines=["ready"])


def _configured_url(path: Path) -> str:
    from keycluster.node.addresses import join_address, split_address
    from keycluster.node.config import ConfigError, config_of, read_toml
    from keycluster.node.hsm.config import hsm_config_of, is_hsm_config

    try:
        table = read_toml(path.read_bytes())
        metrics = (hsm_config_of if is_hsm_config(table) else config_of)(table, folder=path.absolute().parent).metrics
    except OSError as error:
        raise CommandFailed(f"{path}: {error.strerror}") from None
    except ConfigError as error:
        raise CommandFailed(f"{path}: {error}") from None
    if metrics is None:
        raise CommandFailed(f"{path} disables the monitoring port", hint="set `listen` in [metrics]")
    host, port = split_address(metrics.listen)
    return f"{'https' if metrics.tls else 'http'}://{join_address(_LOOPBACK_FOR.get(host, host), port)}"


def _dev_urls(directory: Path) -> list[str]:
    from keycluster.client.endpoints import read_json

    read_region(directory, None)  # Raises CommandFailed if the file is missing or malformed.
    nodes = [node for region in read_json(directory)["regions"].values() for node in region["nodes"]]
    urls = [str(node["metrics"]) for node in nodes if node.get("metrics")]
    if not urls:
        raise CommandFailed(f"the endpoints file in {directory} names no monitoring port")
    return urls


def _check(url: str) -> None:
    import ssl
    from contextlib import closing
    from http.client import HTTPConnection, HTTPException, HTTPSConnection

    try:
        parts = urlsplit(url)
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise CommandFailed(f"{url!r} is not a URL such as https://HOST:7900")
        if parts.scheme == "https":
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            connection: HTTPConnection = HTTPSConnection(parts.netloc, timeout=TIMEOUT_S, context=context)
        else:
            connection = HTTPConnection(parts.netloc, timeout=TIMEOUT_S)
        with closing(connection):
            connection.request("GET", "/ready")
            response = connection.getresponse()
            text = response.read(REASON_BYTES_MAX).decode(errors="replace")
    except (OSError, HTTPException, ValueError) as error:
        raise CommandFailed(f"no response from {url}: {getattr(error, 'strerror', None) or error}") from None
    if response.status != 200:
        raise CommandFailed(f"{parts.netloc}: {text or response.status}")
