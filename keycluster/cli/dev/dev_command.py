"""The arguments of `keycluster dev`."""

import argparse
from pathlib import Path
from typing import TYPE_CHECKING

from keycluster.cli.common.node_setup import DEFAULT_ACCOUNT, hardened
from keycluster.cli.common.output import Output

if TYPE_CHECKING:
    pass


DEV_DESCRIPTION = (
    "Starts one or more regions of real node processes on this machine and runs until stopped, or until no node lives. "
    "The same folder starts again with its keys, ports and credentials. DIR/endpoints.json is there while all nodes "
    "answer. With --nodes 1 everything is in one process."
)


def add_to(commands: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    dev = commands.add_parser(
        "dev", help="a region on this machine, for trying things out", description=DEV_DESCRIPTION
    )
    dev.add_argument("--dir", type=Path, required=True, metavar="DIR", help="the folder for everything")
    dev.add_argument("--nodes", type=int, metavar="N", help="nodes a region, 1 to 9 (default: 3, or as before)")
    dev.add_argument("--learners", type=int, default=0, metavar="N", help="how many new ones are learners (default: 0)")
    dev.add_argument(
        "--processes",
        type=int,
        metavar="N",
        help="how many processes of each node answer callers, 1 to 16 (default: 1, or as before)",
    )
    dev.add_argument("--regions", metavar="NAME[,NAME]", help="(default: us-east-1, or as before)")
    dev.add_argument(
        "--hsm",
        type=int,
        metavar="N",
        help="HSM nodes, 2 to 9, and a custom key store that uses them (default: none, or as before)",
    )
    dev.add_argument(
        "--port-base",
        type=int,
        metavar="PORT",
        help="the first port for new nodes, three each, two for HSM nodes (default: free ones); a node keeps its ports",
    )
    dev.add_argument(
        "--objects",
        metavar="PLACE",
        help="where audit records go: a folder or s3://BUCKET[/PREFIX] (default: DIR/objects, or as before)",
    )
    dev.add_argument(
        "--tls",
        action=argparse.BooleanOptionalAction,
        help="the AWS API speaks TLS; clients need ca.pem in DIR (default: plain HTTP, or as before)",
    )
    dev.add_argument("--account", metavar="DIGITS", help=f"twelve digits (default: {DEFAULT_ACCOUNT})")
    dev.add_argument("--access-key-id", metavar="ID", help="(default: a generated one)")
    dev.add_argument("--secret-access-key", metavar="SECRET", help="(default: a generated one)")
    dev.add_argument("--json", action="store_true", help="print JSON")
    dev.set_defaults(run=_dev)


def _dev(options: argparse.Namespace, output: Output) -> None:
    hardening = hardened()
    from keycluster.cli.dev.runner import run_dev

    run_dev(options, output, hardening)
