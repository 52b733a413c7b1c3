"""`keycluster node ready`: a health check for containers, whose image has no HTTP client."""

import argparse
from pathlib import Path
from typing import Final

from keycluster.cli.common.connection import read_region
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import CommandFailed, Output
from keycluster.cli.common.readiness import check_ready, is_sealed, monitoring_url
lazy from keycluster.client.endpoints import read_json
lazy from keycluster.node.common.settings.addresses import split_address
lazy from keycluster.node.common.settings.toml_file import ConfigError, load_toml
lazy from keycluster.node.hsm.config import hsm_config_of, is_hsm_config
lazy from keycluster.node.kms.config import NodeConfig, config_of

DESCRIPTION: Final = (
    "Requests /ready from a node's monitoring port. The exit status is 0 if the node is ready, and otherwise 1, with "
    "the reason. The request needs no credentials, and the port's certificate is not verified."
)


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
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
        _check_configured(options.config)
    else:
        for url in [options.url] if options.dir is None else _dev_urls(options.dir):
            check_ready(url)
    output.result({"Ready": True}, lines=["ready"])


def _check_configured(path: Path) -> None:
    try:
        table = load_toml(path)
        config = (hsm_config_of if is_hsm_config(table) else config_of)(table, folder=path.absolute().parent)
    except ConfigError as error:
        raise CommandFailed(f"{path}: {error}") from None
    if config.metrics is None:
        raise CommandFailed(f"{path} disables the monitoring port", hint="set `listen` in [metrics]")
    try:
        check_ready(monitoring_url(config.metrics))
    except CommandFailed:
        if config.metrics.tls and isinstance(config, NodeConfig) and is_sealed(*split_address(config.native.listen)):
            raise CommandFailed("not ready: sealed", hint="the node's log gives the reason") from None
        raise


def _dev_urls(directory: Path) -> list[str]:
    read_region(directory, None)  # Raises CommandFailed if the file is missing or malformed.
    nodes = [node for region in read_json(directory)["regions"].values() for node in region["nodes"]]
    urls = [str(node["metrics"]) for node in nodes if node.get("metrics")]
    if not urls:
        raise CommandFailed(f"the endpoints file in {directory} names no monitoring port")
    return urls
