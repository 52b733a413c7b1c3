"""`keycluster console`: serves the web console (docs/integrations/console.md)."""

import argparse
import os
import re
from pathlib import Path
from typing import Final
lazy import secrets
lazy import socket
lazy import ssl

lazy import trio

from keycluster.cli.common.arguments import OPERATOR_SCOPES
from keycluster.cli.common.connection import (
    ENDPOINTS_FILE,
    add_region_options,
    endpoints_file,
    read_region,
    stored_access_key,
)
from keycluster.cli.common.console_extra import INSTALL_HINT, LINK_CODE_VARIABLE, has_console_extra
from keycluster.cli.common.nouns import SUMMARIES
from keycluster.cli.common.output import CommandFailed, Output, failing_on, reason
from keycluster.cli.common.secret_places import keep_stdout_private
lazy from keycluster.client.sign_on.web import is_loopback, is_protected
lazy from keycluster.client.system import disable_core_dumps
lazy from keycluster.console.server import Console, TlsFiles
lazy from keycluster.console.settings import OidcSettings, RegionAddress, Settings, read_regions
lazy from keycluster.host.dialling.proxy import ProxyMalformed, configured_proxy
lazy from keycluster.host.dialling.trust import trusting
lazy from keycluster.node.common.daemon.server_process import set_up_logging, stop_on_signal
lazy from keycluster.node.common.system.hardening import die_with_parent

DEFAULT_LISTEN: Final = "127.0.0.1:8400"
SECRET_VARIABLE: Final = "KEYCLUSTER_OIDC_CLIENT_SECRET"  # noqa: S105
MINUTES_MAX: Final = 7 * 24 * 60
DESCRIPTION: Final = (
    "Serves the web console for the regions in an endpoints file. The console has no permissions of its own: it acts "
    "with the credentials of whoever logs in, and the file needn't contain any."
)


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "console",
        help=SUMMARIES["console"],
        description=DESCRIPTION,
        has_secret=True,
        examples=["--endpoints operator.json --login-link"],
    )
    parser.add_argument(
        "--listen",
        default=DEFAULT_LISTEN,
        metavar="HOST:PORT",
        help=f"the address to serve; any but a loopback address needs TLS (default: {DEFAULT_LISTEN})",
    )
    parser.add_argument("--url", metavar="URL", help="the address that browsers use, if it differs from --listen")
    parser.add_argument("--tls-certificate", type=Path, metavar="FILE", help="the server's certificate chain (PEM)")
    parser.add_argument("--tls-key", type=Path, metavar="FILE", help="the certificate's unencrypted private key (PEM)")
    parser.add_argument(
        "--login-link",
        action="store_true",
        help="print a link that logs in once, with the access key in the endpoints file",
    )
    parser.add_argument(
        "--idle-minutes", type=_minutes, default=30, metavar="N", help="end an unused session after this (default: 30)"
    )
    parser.add_argument(
        "--session-minutes", type=_minutes, default=720, metavar="N", help="end any session after this (default: 720)"
    )
    parser.add_argument("--json", action="store_true", help="print JSON")
    parser.add_argument("--listen-fd", type=int, help=argparse.SUPPRESS)  # Set by `keycluster dev`, like --parent.
    parser.add_argument("--parent", type=int, help=argparse.SUPPRESS)
    oidc = parser.add_argument_group("OpenID Connect")
    oidc.add_argument("--oidc-issuer", metavar="URL", help="the provider's issuer URL")
    oidc.add_argument(
        "--oidc-client-id", metavar="ID", help=f"the console's client id; a secret is read from ${SECRET_VARIABLE}"
    )
    oidc.add_argument(
        "--oidc-role", action="append", default=[], metavar="ARN", help="a role that users can log in as (repeatable)"
    )
    oidc.add_argument(
        "--oidc-operator-scope",
        action="append",
        default=[],
        choices=OPERATOR_SCOPES,
        metavar="SCOPE",
        help=f"a scope that operators can log in with: {', '.join(OPERATOR_SCOPES)} (repeatable)",
    )
    oidc.add_argument(
        "--oidc-scopes",
        default="openid email profile",
        metavar="SCOPES",
        help="the scopes to request, separated by spaces (default: openid email profile)",
    )
    oidc.add_argument(
        "--oidc-ca", type=Path, metavar="FILE", help="the provider's root or intermediate CA (default: the system's)"
    )
    add_region_options(parser)
    parser.set_defaults(run=_run)


def _minutes(text: str) -> int:
    if not (text.isascii() and text.isdigit() and 1 <= int(text) <= MINUTES_MAX):
        raise argparse.ArgumentTypeError(f"a whole number from 1 to {MINUTES_MAX}")
    return int(text)


def _run(options: argparse.Namespace, output: Output) -> None:
    if not has_console_extra():
        raise CommandFailed(f"the console needs more packages: {INSTALL_HINT}")
    disable_core_dumps()
    if options.parent is not None:
        die_with_parent(options.parent)
    if options.login_link and options.parent is None:
        keep_stdout_private()
    path = endpoints_file(options)
    regions, tls, oidc = _regions(path, options.region), _tls(options), _oidc(options)
    with _listener(options, has_tls=tls is not None) as listener:
        url, other_hosts = _addresses(options, listener, has_tls=tls is not None)
        idle_s, session_s = options.idle_minutes * 60, options.session_minutes * 60
        console = Console(Settings(regions, url, other_hosts, oidc, idle_s=idle_s, session_s=session_s))
        link = None
        if options.login_link:
            credentials = stored_access_key(read_region(path, regions[0].name))
            link = console.login.add_link(
                os.environ.pop(LINK_CODE_VARIABLE, "") or secrets.token_urlsafe(), credentials
            )
        set_up_logging("info", json=output.json)
        lines = [f"console: {url}", *([f"one-time login link: {link}"] if link else []), "stop with Ctrl-C"]
        if options.parent is None:  # `dev` has printed the link, and it doesn't belong in the log.
            output.result({"Url": url, "LoginLink": link}, lines=lines)
            print(end="", flush=True)
        trio.run(_serve_until_signal, console, listener, tls)


async def _serve_until_signal(console: Console, listener: socket.socket, tls: TlsFiles | None) -> None:
    stop = trio.Event()
    async with trio.open_nursery() as nursery:
        await nursery.start(stop_on_signal, stop)
        await nursery.start(console.serve, listener, tls)
        await stop.wait()
        nursery.cancel_scope.cancel()


def _regions(path: Path, only: str | None) -> tuple[RegionAddress, ...]:
    try:
        regions = read_regions(path / ENDPOINTS_FILE if path.is_dir() else path)
    except OSError as error:
        raise CommandFailed(reason(error)) from None
    except ValueError as error:
        raise CommandFailed(f"{path}: {error}") from None
    chosen = tuple(region for region in regions if only in (None, region.name))
    if not chosen:
        raise CommandFailed(f"{path}: no region {only}; it lists: {', '.join(region.name for region in regions)}")
    _check_ca(Path(chosen[0].ca_file))
    return chosen


def _check_ca(path: Path) -> None:
    try:
        trusting(file=path)
    except OSError as error:
        why = "the file contains no certificate" if isinstance(error, ssl.SSLError) else error.strerror
        raise CommandFailed(f"{path}: {why}") from None


def _tls(options: argparse.Namespace) -> TlsFiles | None:
    certificate, key = options.tls_certificate, options.tls_key
    if certificate is None and key is None:
        return None
    if certificate is None or key is None:
        raise CommandFailed("--tls-certificate and --tls-key must be given together", status=2)
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(certificate, key, password="")
    except OSError as error:
        why = "not a certificate and its unencrypted key" if isinstance(error, ssl.SSLError) else error.strerror
        raise CommandFailed(f"{certificate} and {key}: {why}") from None
    return TlsFiles(certificate, key)


def _oidc(options: argparse.Namespace) -> OidcSettings | None:
    given = (options.oidc_issuer, options.oidc_client_id, options.oidc_role or options.oidc_operator_scope)
    if not any(given):
        return None
    if not all(given):
        options_text = "--oidc-issuer, --oidc-client-id and either --oidc-role or --oidc-operator-scope"
        raise CommandFailed(f"{options_text} must be given together", status=2)
    if not options.oidc_issuer.startswith("https://"):
        raise CommandFailed("--oidc-issuer must begin with https://", status=2)
    for role in options.oidc_role:
        if not re.fullmatch(r"arn:aws:iam::[0-9]{12}:role/[!-~]+", role):
            raise CommandFailed(f"--oidc-role {role}: expected arn:aws:iam::ACCOUNT:role/NAME", status=2)
    if options.oidc_ca is not None:
        _check_ca(options.oidc_ca)
    with failing_on(ProxyMalformed):
        proxy = configured_proxy(os.environ)
    return OidcSettings(
        issuer=options.oidc_issuer,
        client_id=options.oidc_client_id,
        roles=tuple(options.oidc_role),
        client_secret=os.environ.get(SECRET_VARIABLE) or None,
        scopes=tuple(dict.fromkeys(["openid", *options.oidc_scopes.split()])),
        ca_file=options.oidc_ca,
        proxy=proxy,
        operator_scopes=tuple(dict.fromkeys(options.oidc_operator_scope)),
    )


def _listener(options: argparse.Namespace, *, has_tls: bool) -> socket.socket:
    if options.listen_fd is not None:
        return socket.socket(fileno=options.listen_fd)
    if not (parts := re.fullmatch(r"\[?([A-Za-z0-9.:-]+?)\]?:([0-9]{1,5})", options.listen)) or int(parts[2]) > 65_535:
        raise CommandFailed(f"--listen {options.listen}: expected HOST:PORT", status=2)
    host, port = parts[1], int(parts[2])
    if not has_tls and not is_loopback(host):
        raise CommandFailed(
            f"{host} is not a loopback address, so the console needs TLS",
            hint="give --tls-certificate FILE and --tls-key FILE",
            status=2,
        )
    if host in ("0.0.0.0", "::") and options.url is None:  # noqa: S104
        raise CommandFailed(f"--listen {options.listen} needs --url, the address that browsers use", status=2)
    try:
        return socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as error:
        raise CommandFailed(f"can't listen on {options.listen}: {error.strerror}") from None


def _addresses(options: argparse.Namespace, listener: socket.socket, *, has_tls: bool) -> tuple[str, tuple[str, ...]]:
    """Returns the console's URL as browsers write it, and the other values of the Host header that it accepts."""
    address, port = listener.getsockname()[:2]
    given = options.url or f"{'https' if has_tls else 'http'}://{options.listen.rpartition(':')[0]}:{port}"
    parts = re.fullmatch(r"(https?)://([a-z0-9.-]+|\[[0-9a-f:]+\])(:[0-9]{1,5})?/?", given.lower())
    if parts is None or int((parts[3] or ":0")[1:]) > 65_535:
        raise CommandFailed(f"--url {given}: expected https://HOST[:PORT], without a path", status=2)
    if not is_protected(given) or (has_tls and parts[1] != "https"):
        raise CommandFailed(f"--url {given}: it must begin with https://", status=2)
    scheme, host = parts[1], parts[2]
    suffix = "" if parts[3] in (None, ":443" if scheme == "https" else ":80") else parts[3]
    is_local = options.url is None and is_loopback(address)
    return f"{scheme}://{host}{suffix}", (f"localhost{suffix}",) if is_local else ()
