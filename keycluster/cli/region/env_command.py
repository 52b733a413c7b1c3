"""`keycluster env`: prints the settings that point AWS's SDKs and tools at a region.

Shells evaluate the output, and the endpoints file may come from someone else. So each value is quoted for its format,
and a value that the format can't represent is an error.
"""

import argparse
import re
import shlex
from collections.abc import Callable, Iterator, Mapping
from typing import Final
from urllib.parse import urlsplit

from keycluster.cli.common.addresses import aws_endpoint, current_entry
from keycluster.cli.common.connection import (
    ENDPOINTS_VARIABLE,
    add_region_options,
    endpoints_file,
    read_region,
    stored_access_key,
)
from keycluster.cli.common.nouns import SUMMARIES
from keycluster.cli.common.output import CommandFailed, Output
from keycluster.cli.common.secret_places import keep_stdout_private

DESCRIPTION: Final = (
    "Prints the endpoint, region and credentials for AWS's SDKs and tools. To use them in this shell, run "
    '`eval "$(keycluster env)"`. The output contains the secret access key. The endpoint is the region\'s public '
    "address or, without one, a current node. If no node responds within 3 s, it comes from the endpoints file."
)

Variables = Mapping[str, str]
"""Environment variables by name. An empty value means that the variable must be unset."""

_PROFILE_SETTINGS: Final = {
    "AWS_REGION": "region",
    "AWS_ENDPOINT_URL": "endpoint_url",
    "AWS_ACCESS_KEY_ID": "aws_access_key_id",
    "AWS_SECRET_ACCESS_KEY": "aws_secret_access_key",
    "AWS_SESSION_TOKEN": "aws_session_token",
    "AWS_CA_BUNDLE": "ca_bundle",
}


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "env", help=SUMMARIES["env"], description=DESCRIPTION, has_secret=True, examples=["--dir demo"]
    )
    parser.add_argument("--json", action="store_true", help="print the variables as JSON")
    parser.add_argument(
        "--format",
        choices=[*_WRITERS, "profile"],
        default="sh",
        help="commands for a shell, lines for `docker --env-file`, or a section for ~/.aws/config (default: sh)",
    )
    parser.add_argument(
        "--profile", type=_profile_name, metavar="NAME", help="print a profile with this name (default: keycluster)"
    )
    address = parser.add_mutually_exclusive_group()
    address.add_argument("--url", type=_url, metavar="URL", help="use this address, as in https://HOST")
    address.add_argument("--node", metavar="NAME", help="use this node's address")
    parser.add_argument(
        "--no-ca-bundle",
        action="store_true",
        help="leave out the CA certificate, so that clients trust their system's CAs",
    )
    parser.add_argument(
        "--offline", action="store_true", help="contact no node, and use the endpoints file's addresses"
    )
    add_region_options(parser)
    parser.set_defaults(run=_run)


def _url(text: str) -> str:
    try:
        parts = urlsplit(text)
        is_valid = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or text.removesuffix("/").lower() != f"{parts.scheme}://{parts.netloc}".lower():
        raise argparse.ArgumentTypeError("write https://HOST or https://HOST:PORT, without a path")
    return text.removesuffix("/")


def _profile_name(text: str) -> str:
    if not re.fullmatch(r"[\w.@+-]+", text, re.ASCII):
        raise argparse.ArgumentTypeError("use letters, digits and _ . @ + -")
    return text


def _run(options: argparse.Namespace, output: Output) -> None:
    keep_stdout_private()
    variables = _variables(options)
    for name, value in variables.items():
        if not value.isprintable():
            raise CommandFailed(f"the value for {name} contains a line break or another unprintable character")
    if options.format == "profile" or options.profile:
        lines = _profile(variables, options.profile or "keycluster")
    else:
        lines = _WRITERS[options.format](variables)
    output.result({name: value for name, value in variables.items() if value}, lines=list(lines))


def _variables(options: argparse.Namespace) -> Variables:
    from keycluster.client.endpoints import read_json

    path = endpoints_file(options)
    endpoints, content = read_region(path, options.region), read_json(path)
    key = stored_access_key(endpoints)
    entry = current_entry(options, asks_region=not (options.offline or options.url))
    endpoint = aws_endpoint(entry, endpoints, node=options.node, url=options.url, with_ca=not options.no_ca_bundle)
    url = endpoint.url
    variables = {
        "AWS_ENDPOINT_URL": url,
        # These two take precedence if they are set, and the SDK for Go needs the second one to assume a role.
        "AWS_ENDPOINT_URL_KMS": url,
        "AWS_ENDPOINT_URL_STS": url,
        "AWS_REGION": endpoints.region,
        "AWS_DEFAULT_REGION": endpoints.region,
        "AWS_ACCESS_KEY_ID": key.access_key_id,
        "AWS_SECRET_ACCESS_KEY": key.secret_access_key,
        # A token left over from other credentials would make every request fail.
        "AWS_SESSION_TOKEN": str(content.get("session_token") or ""),
        ENDPOINTS_VARIABLE: str(path.absolute()),
    }
    if endpoint.ca_bundle is not None:
        variables["AWS_CA_BUNDLE"] = str(endpoint.ca_bundle)
    return variables


def _sh(variables: Variables) -> Iterator[str]:
    for name, value in variables.items():
        yield f"export {name}={shlex.quote(value)}" if value else f"unset {name}"


def _fish(variables: Variables) -> Iterator[str]:
    for name, value in variables.items():
        escaped = re.sub(r"[\\']", r"\\\g<0>", value)
        yield f"set --global --export {name} '{escaped}'" if value else f"set --erase --global {name}"


def _powershell(variables: Variables) -> Iterator[str]:
    for name, value in variables.items():
        escaped = re.sub("['\u2018-\u201b]", r"\g<0>\g<0>", value)  # Typographic quotes end a string too.
        yield f"$env:{name} = '{escaped}'" if value else f"$env:{name} = $null"


def _dotenv(variables: Variables) -> Iterator[str]:
    """Yields unquoted lines: `docker --env-file` would take quotes literally, while other readers interpret them."""
    for name, value in variables.items():
        if value and shlex.quote(value) != value and not re.fullmatch(r"https?://\[[0-9a-fA-F:]+\](:\d+)?", value):
            raise CommandFailed(f"the value for {name} needs quoting, which this format lacks", hint="use --format sh")
        if value:
            yield f"{name}={value}"


def _profile(variables: Variables, name: str) -> Iterator[str]:
    yield "[default]" if name == "default" else f"[profile {name}]"
    for variable, setting in _PROFILE_SETTINGS.items():
        if variables.get(variable):
            yield f"{setting} = {variables[variable]}"


_WRITERS: Final[Mapping[str, Callable[[Variables], Iterator[str]]]] = {
    "sh": _sh,
    "fish": _fish,
    "powershell": _powershell,
    "dotenv": _dotenv,
}
