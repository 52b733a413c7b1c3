"""`keycluster endpoints update`: refreshes the nodes in an endpoints file, and the region's CA certificate."""

import argparse
import json
import re
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

lazy import msgspec
lazy from cryptography import x509
lazy from cryptography.hazmat.primitives.serialization import Encoding

from keycluster.cli.common.addresses import current_entry, update_endpoints_file
from keycluster.cli.common.arguments import OPERATOR_SCOPES
from keycluster.cli.common.connection import endpoints_file, read_region, region_command, run_calls, with_client
from keycluster.cli.common.file_kinds import FileKind
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import CommandFailed, Output
from keycluster.host.files import read_file
lazy from keycluster.cli.common.endpoints_file import write_private
lazy from keycluster.cli.common.stored_login import anonymous_client, login_settings, login_through
lazy from keycluster.cli.common.text_files import read_text_file
lazy from keycluster.client.endpoints import Endpoints
lazy from keycluster.client.sign_on.login import Login
lazy from keycluster.client.sign_on.settings import LoginSettings
lazy from keycluster.host.json_text import parse_json
lazy from keycluster.reports.certificate_resources import ANCHORS, PROFILES, Kind
lazy from keycluster.reports.kept_settings import kept

DESCRIPTION: Final = (
    "Writes the region's current nodes and public address to the endpoints file. A client needs one reachable node "
    "from the file and discovers the others, so update the file before all its nodes have been replaced. If the "
    "region's CA was renewed, the new certificate replaces the old one in the file that `ca_file` names."
)
EXPORT_DESCRIPTION: Final = (
    "Writes the region's current nodes, public address and CA certificate, without an access key: for people who run "
    "`keycluster login`, for the console, or for clients that get their credentials elsewhere. Without options, a "
    "client uses the variables AWS_ROLE_ARN and AWS_WEB_IDENTITY_TOKEN_FILE. Exporting to the same file again keeps "
    "its role, its source of credentials and its login settings."
)
_PROVIDER_FIELDS: Final = ("role_arn", "operator_scope", "web_identity_token_file", "credential_source")
_CERTIFICATE_OPTIONS: Final = {
    "certificate_file": "--certificate",
    "role_arn": "--assume-role",
    "trust_anchor_arn": "--trust-anchor",
    "profile_arn": "--certificate-profile",
}
"""The required fields of the section `certificate`."""


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    group = noun(commands, "endpoints")
    region_command(
        group, "update", "write the region's current nodes to the endpoints file", _update, description=DESCRIPTION
    )
    export = region_command(
        group, "export", "write an endpoints file without credentials", _export, description=EXPORT_DESCRIPTION
    )
    export.add_argument("file", type=Path, metavar="FILE", help="the file to write; the CA certificate goes beside it")
    rights = export.add_mutually_exclusive_group()
    rights.add_argument("--assume-role", dest="role_arn", type=_role_arn, metavar="ARN", help="the role for clients")
    rights.add_argument(
        "--operator-scope",
        choices=OPERATOR_SCOPES,
        metavar="SCOPE",
        help=f"the operator's scope for a job with an identity token: {', '.join(OPERATOR_SCOPES)}",
    )
    source = export.add_mutually_exclusive_group()
    source.add_argument(
        "--web-identity-token-file",
        metavar="PATH",
        help="where clients find their identity token; a relative path starts at the endpoints file",
    )
    source.add_argument(
        "--botocore",
        dest="credential_source",
        action="store_const",
        const="botocore",
        help="clients find their credentials as boto3 does",
    )
    machine = export.add_argument_group(
        "for a machine with a certificate", "Give --assume-role too. Relative paths start at the endpoints file."
    )
    machine.add_argument("--certificate", metavar="PATH", help="where the machine has its certificate, and any chain")
    machine.add_argument("--private-key", metavar="PATH", help="where it has the key (default: with the certificate)")
    machine.add_argument("--intermediates", metavar="PATH", help="where it has further certificates of the chain")
    machine.add_argument("--trust-anchor", metavar="NAME", help="the trust anchor's name, id or ARN")
    machine.add_argument("--certificate-profile", metavar="NAME", help="the profile's name, id or ARN")
    login = export.add_argument_group("for `keycluster login`")
    login.add_argument("--oidc-issuer", metavar="URL", help="the provider's issuer URL")
    login.add_argument("--oidc-client-id", metavar="ID", help="a public client that may use the device flow")
    login.add_argument(
        "--oidc-role", action="append", type=_role_arn, metavar="ARN", help="a role to offer for choice (repeatable)"
    )
    login.add_argument(
        "--oidc-scopes",
        metavar="SCOPES",
        help="the scopes to request, separated by spaces (default: openid email profile offline_access)",
    )
    login.add_argument(
        "--oidc-ca", type=Path, metavar="FILE", help="the provider's root or intermediate CA (default: the system's)"
    )


def _role_arn(text: str) -> str:
    if not re.fullmatch(r"arn:[\w-]+:iam::\d{12}:role/\S+", text):
        raise argparse.ArgumentTypeError("expected a role's ARN, such as arn:aws:iam::123456789012:role/api")
    return text


def _export(options: argparse.Namespace, output: Output) -> None:
    endpoints, path = read_region(endpoints_file(options), options.region), options.file
    if not path.name or path.is_dir():
        raise CommandFailed(f"{path} is a directory: name a file in it")
    ca_file, pem = path.with_suffix(".ca.pem"), read_text_file(Path(endpoints.ca_file), "CA certificates")
    content = {"regions": {endpoints.region: current_entry(options)}, "ca_file": ca_file.name}
    earlier = _earlier_export(path)
    login = _login_section(options, earlier)
    if (certificate := _certificate_section(options, earlier, has_login=login is not None)) is not None:
        content["certificate"] = certificate
    elif login is not None:
        content["login"] = login
    else:
        content |= _provider_fields(options, earlier)
    replaces = None if earlier else FileKind.EMPTY
    if not path.exists() and ca_file.exists():
        raise CommandFailed(f"{ca_file} exists", hint="choose another name")
    for each, text in ((path, json.dumps(content, indent=2) + "\n"), (ca_file, pem)):
        write_private(each, text, replaces=replaces)
        if each.is_file():
            each.chmod(0o644)
    output.result({"File": str(path), "CaFile": str(ca_file)}, lines=[f"{path} and {ca_file} are written"])


def _provider_fields(options: argparse.Namespace, earlier: dict[str, Any]) -> dict[str, Any]:
    """Without its role, a client would act with its own, wider credentials. So an omitted option keeps its value."""
    fields = {}
    for alternatives in (_PROVIDER_FIELDS[:2], _PROVIDER_FIELDS[2:]):
        is_replaced = any(getattr(options, name) for name in alternatives)
        for name in alternatives:
            if value := kept(
                name, getattr(options, name), stored=None if is_replaced else earlier.get(name), default=""
            ):
                fields[name] = value
    if {"operator_scope", "credential_source"} <= fields.keys():
        raise CommandFailed("an operator's scope needs an identity token, so it excludes --botocore", status=2)
    return fields


def _certificate_section(
    options: argparse.Namespace, earlier: dict[str, Any], *, has_login: bool
) -> dict[str, Any] | None:
    """Returns None unless the file is for a machine with a certificate."""
    given = {
        "certificate_file": options.certificate,
        "private_key_file": options.private_key,
        "intermediates_file": options.intermediates,
        "trust_anchor_arn": options.trust_anchor,
        "profile_arn": options.certificate_profile,
    }
    given = {name: value for name, value in given.items() if value is not None}
    if not given and "certificate" not in earlier:
        return None
    if has_login or any(getattr(options, name) or earlier.get(name) for name in _PROVIDER_FIELDS[1:]):
        message = "a file has either a certificate or another source of credentials"
        raise CommandFailed(message, hint="export another file", status=2)
    fields = (stored if isinstance(stored := earlier.get("certificate"), dict) else {}) | given
    fields["role_arn"] = kept("--assume-role", options.role_arn, stored=fields.get("role_arn"), default="")
    if missing := [option for name, option in _CERTIFICATE_OPTIONS.items() if not fields.get(name)]:
        raise CommandFailed(f"a login with a certificate also needs {', '.join(missing)}", status=2)
    fields["trust_anchor_arn"] = _arn(options, ANCHORS, fields["trust_anchor_arn"])
    fields["profile_arn"] = _arn(options, PROFILES, fields["profile_arn"])
    return fields


def _arn(options: argparse.Namespace, kind: Kind[Any], reference: str) -> str:
    return reference if kind.is_arn(reference) else with_client(options, lambda client: kind.arn(client, reference))


def _login_section(options: argparse.Namespace, earlier: dict[str, Any]) -> Any:
    """Returns None unless the file is for `keycluster login`."""
    given = {
        "issuer": options.oidc_issuer,
        "client_id": options.oidc_client_id,
        "scopes": None if options.oidc_scopes is None else [*dict.fromkeys(["openid", *options.oidc_scopes.split()])],
        "ca_certificates": options.oidc_ca and _certificates(options.oidc_ca),
        "roles": options.oidc_role and [*dict.fromkeys(options.oidc_role)],
    }
    given = {name: value for name, value in given.items() if value is not None}
    if not given and "login" not in earlier:
        return None
    if any(getattr(options, name) or earlier.get(name) for name in _PROVIDER_FIELDS):
        hint = "offer roles with --oidc-role, and export another file for programs"
        raise CommandFailed("a file has either a login or another source of credentials", hint=hint, status=2)
    fields = (stored if isinstance(stored := earlier.get("login"), dict) else {}) | given
    if not {"issuer", "client_id"} <= fields.keys():
        raise CommandFailed("a login needs --oidc-issuer and --oidc-client-id", status=2)
    try:
        return msgspec.to_builtins(msgspec.convert(fields, LoginSettings))
    except msgspec.ValidationError as error:
        raise CommandFailed(str(error), status=2) from None


def _certificates(path: Path) -> str:
    """Returns only the certificates, because the file may have a private key too, and the export is public."""
    try:
        found = x509.load_pem_x509_certificates(read_text_file(path, "CA certificates").encode())
    except ValueError:
        raise CommandFailed(f"{path}: the file contains no certificate") from None
    return "".join(one.public_bytes(Encoding.PEM).decode() for one in found)


def _earlier_export(path: Path) -> dict[str, Any]:
    """Returns the file's content, or nothing unless it is an export."""
    try:
        content = parse_json(read_file(path), dict) if path.is_file() else {}
    except OSError, ValueError:
        return {}
    return content if content.keys() - {*_PROVIDER_FIELDS, "login", "certificate"} == {"regions", "ca_file"} else {}


def _update(options: argparse.Namespace, output: Output) -> None:
    endpoints = read_region(endpoints_file(options), options.region)
    answer = with_client(options, lambda client: client.list_nodes(timeout=options.timeout))
    path, region = update_endpoints_file(options, answer, keeps_own=False), endpoints.region
    names = [node.node_id for node in answer.nodes]
    result, lines = {"Region": region, "Nodes": names}, [f"{path}: {region} has {', '.join(names)}"]
    if answer.public_address is not None:
        result["Url"] = answer.public_address.url
        lines[0] += f", at {answer.public_address.url}"
    login = _stored_login(endpoints, options)
    if answer.authority is not None and _renew_authority(Path(endpoints.ca_file), answer.authority):
        # The old CA has vouched for the new one, so the login's tokens go to nobody who couldn't get them before.
        if login is not None and (renewed := _stored_login(endpoints, options)) is not None:
            run_calls(lambda: login.move_to(renewed))
        result["Authority"] = sha256(answer.authority).hexdigest()
        lines.append(
            f"{endpoints.ca_file}: the region's new CA certificate, with the fingerprint {result['Authority']}"
        )
    output.result(result, lines=lines)


def _stored_login(endpoints: Endpoints, options: argparse.Namespace) -> Login | None:
    """A login belongs to the CA file's present content."""
    settings = login_settings(endpoints)
    return None if settings is None else login_through(anonymous_client(endpoints, options.timeout), settings)


def _renew_authority(path: Path, certificate: bytes) -> bool:
    """Replaces the certificates with the same subject, and keeps other regions'. Returns whether the file changed."""
    new = x509.load_der_x509_certificate(certificate)
    known = x509.load_pem_x509_certificates(read_text_file(path, "CA certificates").encode())
    renewed = [new if old.subject == new.subject else old for old in known]
    if renewed == known:
        return False
    mode = path.stat().st_mode
    write_private(path, "".join(one.public_bytes(Encoding.PEM).decode() for one in renewed))
    path.chmod(mode)  # The file is public, and other users' programs may read it.
    return True
