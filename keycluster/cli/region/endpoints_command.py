"""`keycluster endpoints update`: refreshes the nodes in an endpoints file, and the region's CA certificate."""

import argparse
import json
import re
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

from keycluster.cli.common.addresses import current_entry, update_endpoints_file
from keycluster.cli.common.connection import endpoints_file, read_region, region_command, with_client
from keycluster.cli.common.file_kinds import FileKind
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import CommandFailed, Output
from keycluster.host.files import read_file

DESCRIPTION: Final = (
    "Writes the region's current nodes and public address to the endpoints file. A client needs one reachable node "
    "from the file and discovers the others, so update the file before all its nodes have been replaced. If the "
    "region's CA was renewed, the new certificate replaces the old one in the file that `ca_file` names."
)
EXPORT_DESCRIPTION: Final = (
    "Writes the region's current nodes, public address and CA certificate, without an access key: for the console, or "
    "for clients that get their credentials elsewhere. Without options, a client uses the variables AWS_ROLE_ARN and "
    "AWS_WEB_IDENTITY_TOKEN_FILE. Exporting to the same file again keeps its role and its source of credentials."
)
_PROVIDER_FIELDS: Final = ("role_arn", "web_identity_token_file", "credential_source")


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    group = noun(commands, "endpoints")
    region_command(
        group, "update", "write the region's current nodes to the endpoints file", _update, description=DESCRIPTION
    )
    export = region_command(
        group, "export", "write an endpoints file without credentials", _export, description=EXPORT_DESCRIPTION
    )
    export.add_argument("file", type=Path, metavar="FILE", help="the file to write; the CA certificate goes beside it")
    export.add_argument("--assume-role", dest="role_arn", type=_role_arn, metavar="ARN", help="the role for clients")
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


def _role_arn(text: str) -> str:
    if not re.fullmatch(r"arn:[\w-]+:iam::\d{12}:role/\S+", text):
        raise argparse.ArgumentTypeError("expected a role's ARN, such as arn:aws:iam::123456789012:role/api")
    return text


def _export(options: argparse.Namespace, output: Output) -> None:
    from keycluster.cli.common.endpoints_file import write_private
    from keycluster.cli.common.text_files import read_text_file
    from keycluster.reports.kept_settings import kept

    endpoints, path = read_region(endpoints_file(options), options.region), options.file
    if not path.name or path.is_dir():
        raise CommandFailed(f"{path} is a directory: name a file in it")
    ca_file, pem = path.with_suffix(".ca.pem"), read_text_file(Path(endpoints.ca_file), "CA certificates")
    content = {"regions": {endpoints.region: current_entry(options)}, "ca_file": ca_file.name}
    earlier = _earlier_export(path)
    # Without its role, a client would act with its own, wider credentials. The two sources exclude each other.
    has_source = options.web_identity_token_file or options.credential_source
    for name in _PROVIDER_FIELDS:
        stored = None if has_source and name != "role_arn" else earlier.get(name)
        if value := kept(name, getattr(options, name), stored=stored, default=""):
            content[name] = value
    replaces = None if earlier else FileKind.EMPTY
    if not path.exists() and ca_file.exists():
        raise CommandFailed(f"{ca_file} exists", hint="choose another name")
    for each, text in ((path, json.dumps(content, indent=2) + "\n"), (ca_file, pem)):
        write_private(each, text, replaces=replaces)
        if each.is_file():
            each.chmod(0o644)
    output.result({"File": str(path), "CaFile": str(ca_file)}, lines=[f"{path} and {ca_file} are written"])


def _earlier_export(path: Path) -> dict[str, Any]:
    """Returns the file's content, or nothing unless it is an export."""
    from keycluster.host.json_text import parse_json

    try:
        content = parse_json(read_file(path), dict) if path.is_file() else {}
    except OSError, ValueError:
        return {}
    return content if content.keys() - _PROVIDER_FIELDS == {"regions", "ca_file"} else {}


def _update(options: argparse.Namespace, output: Output) -> None:
    endpoints = read_region(endpoints_file(options), options.region)
    answer = with_client(options, lambda client: client.list_nodes(timeout=options.timeout))
    path, region = update_endpoints_file(options, answer, keeps_own=False), endpoints.region
    names = [node.node_id for node in answer.nodes]
    result, lines = {"Region": region, "Nodes": names}, [f"{path}: {region} has {', '.join(names)}"]
    if answer.public_address is not None:
        result["Url"] = answer.public_address.url
        lines[0] += f", at {answer.public_address.url}"
    if answer.authority is not None and _renew_authority(Path(endpoints.ca_file), answer.authority):
        result["Authority"] = sha256(answer.authority).hexdigest()
        lines.append(
            f"{endpoints.ca_file}: the region's new CA certificate, with the fingerprint {result['Authority']}"
        )
    output.result(result, lines=lines)


def _renew_authority(path: Path, certificate: bytes) -> bool:
    """Replaces the certificates with the same subject, and keeps other regions'. Returns whether the file changed."""
    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import Encoding

    from keycluster.cli.common.endpoints_file import write_private
    from keycluster.cli.common.text_files import read_text_file

    new = x509.load_der_x509_certificate(certificate)
    known = x509.load_pem_x509_certificates(read_text_file(path, "CA certificates").encode())
    renewed = [new if old.subject == new.subject else old for old in known]
    if renewed == known:
        return False
    mode = path.stat().st_mode
    write_private(path, "".join(one.public_bytes(Encoding.PEM).decode() for one in renewed))
    path.chmod(mode)  # The file is public, and other users' programs may read it.
    return True
