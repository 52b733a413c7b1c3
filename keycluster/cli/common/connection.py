"""Connects a command to a region, using the endpoints file that an option or an environment variable names."""

import argparse
import os
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path
from typing import Final, Unpack
lazy import ssl

import keycluster
from keycluster.cli.common.arguments import real_number
from keycluster.cli.common.collector import collector_paused
from keycluster.cli.common.output import CommandFailed, Output, reason
from keycluster.cli.common.traits import Traits
from keycluster.client.default_messages import default_message
lazy from keycluster import Credentials, Endpoints, KeyClient
lazy from keycluster.cli.common.approving_client import ApprovingClient
lazy from keycluster.cli.common.event_loop import run_on_asyncio
lazy from keycluster.client.endpoints import read_endpoints, read_region_names
lazy from keycluster.cluster.wire.errors import KmsError

ENDPOINTS_FILE = "endpoints.json"  # In the directory of a `keycluster dev` region.
ENDPOINTS_VARIABLE = "KEYCLUSTER_ENDPOINTS"
APPROVALS_VARIABLE = "KEYCLUSTER_APPROVALS"
DEFAULT_TIMEOUT_S = 30.0
TIMEOUT_S_MAX = 3600.0

HINTS: Final = (
    ("Invalid keyId", "a key is named by its id, its ARN, or an alias, which begins with alias/"),
    ("Alias must start with", "an alias begins with alias/, as in alias/app"),
    ("Algorithm SYMMETRIC_DEFAULT is incompatible", "an RSA key can't encrypt files or generate data keys"),
    ("Cannot delete entity", "--all deletes these too"),
    ("Cannot delete a policy attached", "--all detaches it too"),
    ("This policy has more than one version", "--all deletes them too"),
    ("A managed policy can have up to", "`iam managed-policy describe` lists them, and `delete --version` deletes one"),
    ("The security token included in the request is expired", "assume the role again: `keycluster iam assume-role`"),
    ("Roles may not be assumed by root", "use --endpoints FILE with the access key of a user that the role trusts"),
)
"""Pairs of an error message's prefix and the hint to print with that error."""


def add_region_options(parser: argparse.ArgumentParser) -> argparse._ArgumentGroup:
    """Adds the options that select a region, and returns their group."""
    group = parser.add_argument_group("region")
    group.add_argument("--dir", type=Path, metavar="DIR", help="the directory of a `keycluster dev` region")
    group.add_argument(
        "--endpoints",
        type=Path,
        metavar="FILE",
        help=f"the endpoints file, with node addresses and credentials (default: ${ENDPOINTS_VARIABLE})",
    )
    group.add_argument("--region", metavar="NAME", help="the region in the endpoints file (default: the first)")
    return group


def add_connection_options(parser: argparse.ArgumentParser) -> None:
    """Adds the options that select a region and set the timeout."""
    add_region_options(parser).add_argument(
        "--timeout",
        type=seconds,
        default=DEFAULT_TIMEOUT_S,
        metavar="SECONDS",
        help=f"request timeout, including retries on other nodes (default: {DEFAULT_TIMEOUT_S:.0f})",
    )


def add_approvals_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--approvals",
        type=Path,
        default=os.environ.get(APPROVALS_VARIABLE) or None,
        metavar="DIR",
        help="if the region has a quorum, write the request to this directory and wait for approvals there "
        f"(default: ${APPROVALS_VARIABLE})",
    )


def add_failover_option(parser: argparse.ArgumentParser, *, required: bool = False) -> None:
    parser.add_argument(
        "--failover-endpoints",
        action="append",
        default=[],
        required=required,
        type=Path,
        metavar="FILE",
        help="an endpoints file with more regions of a multi-Region key, and their credentials (repeatable)",
    )


def region_command(
    commands: argparse._SubParsersAction[argparse.ArgumentParser],
    name: str,
    help_text: str,
    run: Callable[[argparse.Namespace, Output], int | None],
    *,
    description: str = "",
    **traits: Unpack[Traits],
) -> argparse.ArgumentParser:
    """Adds a command that calls a region, with --json and the connection options."""
    parser = commands.add_parser(name, help=help_text, description=description or help_text, **traits)
    parser.add_argument("--json", action="store_true", help="print JSON")
    add_connection_options(parser)
    parser.set_defaults(run=run)
    return parser


def endpoints_file(options: argparse.Namespace) -> Path:
    """The endpoints file that the options or the environment variable name. Raises CommandFailed if there is none."""
    path: Path | None = options.endpoints
    if path is None and options.dir is not None:
        path = options.dir / ENDPOINTS_FILE
    if path is None and os.environ.get(ENDPOINTS_VARIABLE):
        path = Path(os.environ[ENDPOINTS_VARIABLE])
    if path is None:
        raise CommandFailed(
            "no region is specified", hint=f"give --dir DIR or --endpoints FILE, or set {ENDPOINTS_VARIABLE}"
        )
    return path


def read_region(path: Path, region: str | None) -> Endpoints:
    """Reads one region from an endpoints file. Raises CommandFailed."""
    try:
        return read_endpoints(path, region)
    except FileNotFoundError as error:
        raise CommandFailed(
            f"{error.filename} does not exist", hint="is the region running? `keycluster dev --dir DIR` starts one"
        ) from None
    except OSError as error:
        raise CommandFailed(f"{path}: {error.strerror}") from None
    except ValueError as error:
        raise CommandFailed(str(error)) from None


def stored_access_key(endpoints: Endpoints) -> Credentials:
    """Returns the endpoints file's access key, for a command that passes it on. Raises CommandFailed if it has none."""
    key = endpoints.credentials
    if not key.access_key_id:
        raise CommandFailed(
            "this command needs an access key, but the endpoints file names a role or another source of credentials",
            hint="`keycluster iam assume-role` and `iam access-key create` write such a file with --save",
        )
    return keycluster.Credentials(key.access_key_id, key.secret_access_key)


def region_names(path: Path) -> list[str]:
    """The names of all regions in an endpoints file. Raises CommandFailed."""
    read_region(path, None)  # Raises CommandFailed if the file is missing or malformed.
    return list(read_region_names(path))


def other_regions(paths: Sequence[Path], own: str) -> list[Endpoints]:
    """Reads the regions in endpoints files, each once and without `own`. Raises CommandFailed if a file has none."""
    regions: dict[str, Endpoints] = {}
    for path in paths:
        names = [name for name in region_names(path) if name != own]
        if not names:
            raise CommandFailed(f"{path} lists no region other than {own}")
        regions |= {name: read_region(path, name) for name in names}
    return list(regions.values())


def client_for(
    endpoints: Endpoints,
    seconds_max: float,
    *,
    az: str | None = None,
    discover_nodes: bool = False,
    fallback_regions: Sequence[Endpoints] = (),
    failover_regions: Sequence[Endpoints] = (),
    build: Callable[..., KeyClient] | None = None,
) -> KeyClient:
    """Returns an unopened client that prefers nodes in `az`. Raises CommandFailed if the CA file is unusable.

    Node discovery is off by default: most commands are short-lived, and only the requested calls should appear in the
    audit trail. `build` replaces the class `KeyClient`.
    """
    _import_client()
    for other in (*fallback_regions, *failover_regions):
        client_for(other, seconds_max)  # Names the right file if its CA certificate is unusable.
    try:
        return (build or keycluster.KeyClient)(
            endpoints,
            az=az,
            timeout=seconds_max,
            discover_nodes=discover_nodes,
            fallback_regions=fallback_regions,
            failover_regions=failover_regions,
        )
    except FileNotFoundError:
        raise CommandFailed(
            f"{endpoints.ca_file} does not exist: it is the CA certificate that verifies the region's nodes",
            hint="`keycluster dev` recreates it at startup; otherwise copy it from the same place as the endpoints "
            "file",
        ) from None
    except OSError as error:  # OpenSSL's message for a malformed file is cryptic, and lacks the file's name.
        why = "the file contains no certificate" if isinstance(error, ssl.SSLError) else error.strerror
        raise CommandFailed(f"{endpoints.ca_file}: {why}") from None


@cache
def _import_client() -> None:
    with collector_paused():
        import keycluster.client.key_client  # noqa: F401, PLC0415


def with_client[T](options: argparse.Namespace, act: Callable[[KeyClient], Awaitable[T]]) -> T:
    """Runs `act` with a connected client. Raises CommandFailed for all expected errors."""
    path = endpoints_file(options)
    _import_client()  # Reading the file would import a part of it, with the collector running.
    own = getattr(options, "piped_endpoints", None) or read_region(path, options.region)
    if not path.is_file():  # A pipe can be read only once.
        options.piped_endpoints = own
    region = client_for(
        own, options.timeout, fallback_regions=_fallback_regions(options, own.region), build=_approving(options)
    )

    async def run() -> T:
        async with region as client:
            return await act(client)

    return run_calls(run)


def _approving(options: argparse.Namespace) -> Callable[..., KeyClient] | None:
    """Returns the constructor of a client that waits for approvals, if the command has the option --approvals."""
    if "approvals" not in options:
        return None
    return partial(ApprovingClient, approvals=options.approvals)


def _fallback_regions(options: argparse.Namespace, own: str) -> list[Endpoints]:
    """Reads the regions that --fallback-region and --fallback-endpoints name, each once and without `own`."""
    named = [read_region(endpoints_file(options), name) for name in getattr(options, "fallback_region", ())]
    for path in getattr(options, "fallback_endpoints", ()):
        named += [read_region(path, name) for name in region_names(path)]
    return list({one.region: one for one in named if one.region != own}.values())


def run_calls[T](run: Callable[[], Awaitable[T]]) -> T:
    """Runs an async function that calls a region, on asyncio. Raises CommandFailed for all expected errors."""
    _import_client()
    with reporting_call_errors():
        return run_on_asyncio(run)


@contextmanager
def reporting_call_errors() -> Iterator[None]:
    """Converts the expected errors of calls to CommandFailed."""
    try:
        yield
    except keycluster.errors.KmsError as refusal:
        raise refused(refusal) from None
    except BrokenPipeError:  # The reader of our output has exited.
        raise
    except OSError as error:
        raise CommandFailed(reason(error)) from None
    except (keycluster.errors.KeyClientError, ValueError, OverflowError) as error:  # msgpack can't encode a value.
        raise CommandFailed(str(error) or type(error).__name__) from None


def refused(refusal: KmsError) -> CommandFailed:
    """Converts a node's error to CommandFailed, and adds a default message and a hint if there are any."""
    text = refusal.message or default_message(refusal.code)
    hint = next((hint for beginning, hint in HINTS if text.startswith(beginning)), None)
    hint = next(iter(getattr(refusal, "__notes__", ())), hint)
    return CommandFailed(text, code=refusal.code, hint=hint)


def seconds(text: str) -> float:
    """Parses a duration on the command line."""
    value = real_number(text)
    if not 0 < value <= TIMEOUT_S_MAX:
        raise argparse.ArgumentTypeError(f"expected more than 0 and at most {TIMEOUT_S_MAX:.0f} seconds")
    return value
