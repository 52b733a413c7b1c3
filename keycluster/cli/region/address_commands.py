"""`keycluster region address`: the URL at which clients reach the AWS API of all nodes."""

import argparse
from pathlib import Path
from typing import Final

from keycluster.cli.common.addresses import update_endpoints_file
from keycluster.cli.common.arguments import public_url
from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.nouns import add_group, noun
from keycluster.cli.common.output import CommandFailed, Output, printable, reason
lazy from keycluster import KeyClient
lazy from keycluster.cli.common.text_files import read_text_file
lazy from keycluster.cluster.wire.nodes import ListNodesResponse
lazy from keycluster.reports.kept_settings import kept

SET_DESCRIPTION: Final = (
    "Sets the URL of the load balancer or DNS name that leads to all nodes. `keycluster env` and saved credentials "
    "then use it, and running nodes add its host to their certificates from the region's CA. Clients are told to trust "
    "that CA or, if the nodes have your own certificate, their system's CAs. The options override this."
)


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    verbs = add_group(noun(commands, "region"), "address", "manage the region's public address")
    set_parser = region_command(verbs, "set", "set the public address", _set, description=SET_DESCRIPTION, custody=True)
    set_parser.add_argument("url", type=public_url, metavar="URL", help="as in https://kms.example.net")
    trust = set_parser.add_mutually_exclusive_group()
    trust.add_argument("--ca-file", type=Path, metavar="FILE", help="the CA certificates (PEM) that verify the address")
    trust.add_argument("--system-cas", action="store_true", help="clients verify the address with their system's CAs")
    trust.add_argument("--no-ca-file", action="store_true", help="forget an earlier --ca-file or --system-cas")
    region_command(verbs, "show", "show the public address", _show)
    region_command(verbs, "unset", "delete the public address, and remove it from the nodes' certificates", _unset)


def _set(options: argparse.Namespace, output: Output) -> None:
    pem = None if options.ca_file is None else read_text_file(options.ca_file, "CA certificates")
    if pem is not None and "PRIVATE KEY" in pem:
        raise CommandFailed(f"{options.ca_file} has a private key: give a file with only the CA's certificates")

    async def act(client: KeyClient) -> ListNodesResponse:
        address = (await client.list_nodes()).public_address
        stored = None if address is None else address.ca_certificates
        wanted = "" if options.system_cas or options.no_ca_file else pem
        trusted = kept("--ca-file", wanted, stored=stored, default="")
        chosen = options.system_cas if wanted is not None else None
        uses_system_cas = kept(
            "--system-cas", chosen, stored=address.uses_system_cas if address else None, default=False
        )
        await client.set_public_address(
            url=options.url,
            ca_certificates=trusted if pem is not None else trusted or None,
            uses_system_cas=uses_system_cas or None,
        )
        return await client.list_nodes()

    _report_change(options, output, with_client(options, act))


def _unset(options: argparse.Namespace, output: Output) -> None:
    async def act(client: KeyClient) -> ListNodesResponse:
        await client.delete_public_address()
        return await client.list_nodes()

    _report_change(options, output, with_client(options, act))


def _show(options: argparse.Namespace, output: Output) -> None:
    _report(output, with_client(options, lambda client: client.list_nodes()), [])


def _report_change(options: argparse.Namespace, output: Output, response: ListNodesResponse) -> None:
    try:
        note = f"{update_endpoints_file(options, response, keeps_own=True)} is updated"
    except (OSError, CommandFailed) as error:
        note = f"the endpoints file can't be updated ({reason(error) if isinstance(error, OSError) else error})"
    _report(output, response, [f"{note}; for the console's file, run `keycluster endpoints update` and restart it"])


def _report(output: Output, response: ListNodesResponse, notes: list[str]) -> None:
    address = response.public_address
    if address is None:
        output.result({"Url": None}, lines=["the region has no public address", *map(printable, notes)])
        return
    trust, text = "region", "the region's CA"
    if address.ca_certificates:
        trust, text = "file", "the CA certificates that were given for it"
    elif address.uses_system_cas:
        trust, text = "system", "their system's CAs"
    lines = [address.url, *([f"clients verify it with {text}"] if address.url.startswith("https:") else []), *notes]
    value = {"Url": address.url, "Trust": trust, "CaCertificates": address.ca_certificates}
    output.result(value, lines=[printable(line) for line in lines])
