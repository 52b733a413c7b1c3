"""`keycluster env`: prints the settings that point AWS's SDKs and tools at a region.

Shells evaluate the output, and the endpoints file may come from someone else. So each value is quoted for its format,
and a value that the format can't represent is an error.
"""

import argparse
import re
import shlex
import sys
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit
lazy import json
lazy import shutil

from keycluster.cli.common.addresses import aws_endpoint, current_entry
from keycluster.cli.common.connection import (
    ENDPOINTS_VARIABLE,
    add_region_options,
    endpoints_file,
    read_region,
    run_calls,
    stored_access_key,
)
from keycluster.cli.common.nouns import SUMMARIES
from keycluster.cli.common.output import CommandFailed, Output
from keycluster.cli.common.secret_places import keep_stdout_private
lazy from keycluster import Endpoints
lazy from keycluster.cli.common.stored_login import (
    accepted_session,
    certificate_login,
    certificate_session,
    login_settings,
)
lazy from keycluster.client.endpoints import read_json
lazy from keycluster.client.sign_on.settings import LoginSettings
lazy from keycluster.client.sign_on.store import Session
lazy from keycluster.cluster.wire import sts

DESCRIPTION: Final = (
    "Prints the endpoint, region and credentials for AWS's SDKs and tools. To use them in this shell, run "
    '`eval "$(keycluster env)"`. The output contains the secret access key. The endpoint is the region\'s public '
    "address or, without one, a current node. If no node responds within 3 s, it comes from the endpoints file. "
    "For a login or a certificate, a profile has no secret: its `credential_process` renews the session. The other "
    "formats have one session, which usually ends within an hour."
)
LOGIN_S_MAX: Final = 45.0
"""The time for renewing a login's session. The SDK for Go gives a `credential_process` a minute."""
EXPIRY_MARGIN_S: Final = 60.0
"""Some SDKs use a session until its last second, and a request takes time to arrive."""

Variables = Mapping[str, str]
"""Environment variables by name. An empty value means that the variable must be unset."""

_PROCESS: Final = "credential_process"
"""A profile's setting for which there is no variable."""
_KEY_VARIABLES: Final = {
    "AWS_ACCESS_KEY_ID": "AccessKeyId",
    "AWS_SECRET_ACCESS_KEY": "SecretAccessKey",
    "AWS_SESSION_TOKEN": "SessionToken",
}
"""Each variable has its name in the output of a `credential_process`."""
_PROFILE_SETTINGS: Final = {
    "AWS_REGION": "region",
    "AWS_ENDPOINT_URL": "endpoint_url",
    "AWS_ACCESS_KEY_ID": "aws_access_key_id",
    "AWS_SECRET_ACCESS_KEY": "aws_secret_access_key",
    "AWS_SESSION_TOKEN": "aws_session_token",
    _PROCESS: _PROCESS,
    "AWS_CA_BUNDLE": "ca_bundle",
}


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "env", help=SUMMARIES["env"], description=DESCRIPTION, has_secret=True, examples=["--dir demo"]
    )
    parser.add_argument("--json", action="store_true", help="print the variables as JSON")
    parser.add_argument(
        "--format",
        choices=[*_WRITERS, "profile", "process"],
        default="sh",
        help="commands for a shell, lines for `docker --env-file`, a section for ~/.aws/config, or the output of a "
        "`credential_process` (default: sh)",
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
    path = endpoints_file(options)
    endpoints = read_region(path, options.region)
    is_profile = options.format == "profile" or bool(options.profile)
    if options.format == "process" and not is_profile:
        print(json.dumps(_process_output(path, endpoints)))
        return
    if not _has_sessions(endpoints):
        key = _stored_key(path, endpoints)
    elif is_profile:
        key = {_PROCESS: _process_command(path, endpoints.region)}
    else:
        key, left, seconds = _current_session(endpoints)
        note = f"note: this session ends within {(left or seconds) / 60:.0f} min"
        print(f"{note}; a profile from `keycluster env --profile NAME` renews itself", file=sys.stderr)
    variables = _variables(options, endpoints, key)
    for name, value in variables.items():
        if not value.isprintable():
            raise CommandFailed(f"the value for {name} contains a line break or another unprintable character")
    lines = _profile(variables, options.profile or "keycluster") if is_profile else _WRITERS[options.format](variables)
    output.result({name: value for name, value in variables.items() if value}, lines=list(lines))


def _stored_key(path: Path, endpoints: Endpoints) -> Variables:
    key = stored_access_key(endpoints)
    # A token left over from other credentials would make every request fail, so an empty one is unset.
    token = str(read_json(path).get("session_token") or "")
    return dict(zip(_KEY_VARIABLES, (key.access_key_id, key.secret_access_key, token), strict=True))


def _has_sessions(endpoints: Endpoints) -> bool:
    return login_settings(endpoints) is not None or certificate_login(endpoints) is not None


def _current_session(endpoints: Endpoints) -> tuple[Variables, float | None, float]:
    """Returns the session's credentials, its remaining seconds if they are known, and its whole duration."""
    if (settings := login_settings(endpoints)) is not None:
        session = _role_session(endpoints, settings)
        return _session_key(session), session.seconds_left(), session.seconds
    login = certificate_login(endpoints)
    assert login is not None
    started = run_calls(lambda: certificate_session(endpoints, login, LOGIN_S_MAX))
    return _session_key(started.credentials), started.seconds, started.seconds


def _session_key(session: Session | sts.Credentials) -> Variables:
    values = session.access_key_id, session.secret_access_key, session.session_token
    return dict(zip(_KEY_VARIABLES, values, strict=True))


def _role_session(endpoints: Endpoints, settings: LoginSettings) -> Session:
    session = run_calls(lambda: accepted_session(endpoints, settings, LOGIN_S_MAX))
    if session.choice.role_arn is None:
        raise CommandFailed(
            f"you are logged in with the operator's scope {session.choice.scope}, which can't call the AWS API",
            hint="choose a role: `keycluster login --role ROLE`",
        )
    return session


def _process_output(path: Path, endpoints: Endpoints) -> dict[str, object]:
    expiry = {}
    if not _has_sessions(endpoints):
        key = _stored_key(path, endpoints)
    else:
        key, left, _ = _current_session(endpoints)
        seconds = EXPIRY_MARGIN_S if left is None else max(left - EXPIRY_MARGIN_S, left / 2)
        # By this machine's clock, with which the SDK compares it.
        expiry["Expiration"] = f"{datetime.now(UTC) + timedelta(seconds=seconds):%Y-%m-%dT%H:%M:%SZ}"
    fields = {name: key[variable] for variable, name in _KEY_VARIABLES.items() if key[variable]}
    return {"Version": 1, **fields, **expiry}


def _process_command(path: Path, region: str) -> str:
    """Has absolute paths, because an SDK may run it in any directory, and with another PATH."""
    if found := shutil.which("keycluster"):
        program = [Path(found).absolute().as_posix()]
    else:
        program = [Path(sys.executable).as_posix(), "-I" if sys.flags.isolated else "-P", "-m", "keycluster"]
    words = [*program, "env", "--endpoints", path.absolute().as_posix(), "--region", region, "--format", "process"]
    for word in words:
        # SDKs give the line to sh, to cmd.exe or to a parser of their own. All of them understand plain double quotes.
        if unsafe := re.search(r"""["$`\\%!#;]""", word):
            raise CommandFailed(f"a `credential_process` can't have the character {unsafe[0]}, which is in {word}")
    return " ".join(word if shlex.quote(word) == word else f'"{word}"' for word in words)


def _variables(options: argparse.Namespace, endpoints: Endpoints, key: Variables) -> Variables:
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
        **key,
        ENDPOINTS_VARIABLE: str(endpoints_file(options).absolute()),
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
