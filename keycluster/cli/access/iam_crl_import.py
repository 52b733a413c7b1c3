"""`keycluster iam crl import`: imports a CA's revocation list, or replaces its predecessor."""

import argparse
from contextlib import suppress
from pathlib import Path
from typing import Final

lazy from cryptography import x509
lazy from cryptography.hazmat.primitives.serialization import Encoding

from keycluster.cli.common.arguments import input_path
from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.output import CommandFailed, Output, printable
from keycluster.cli.common.text_files import STANDARD_INPUT, read_bytes
from keycluster.reports.certificate_resources import ANCHORS, CRLS
lazy from keycluster import KeyClient
lazy from keycluster.cli.common.certificate_files import name_after, pem_of, read_certificates
lazy from keycluster.client import errors
lazy from keycluster.client.certificate_files import as_pem, certificates_in
lazy from keycluster.cluster.wire import rolesanywhere as wire
lazy from keycluster.node.kms.serving.certificates.names import shown

DESCRIPTION: Final = (
    "Imports a certificate revocation list, or replaces the trust anchor's earlier one from the same CA, so a cron job "
    "can repeat it. When it returns, no node accepts the revoked certificates or their sessions. It fails if the list "
    "is older than the stored one, or if that is disabled."
)


def add_to(crls: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = region_command(
        crls,
        "import",
        "import or update a CA's CRL, and end the revoked certificates' sessions",
        _run,
        description=DESCRIPTION,
        examples=["ca.crl --trust-anchor Example-Root"],
    )
    parser.add_argument("file", type=input_path, metavar="FILE", help="the CRL in PEM or DER, or - for standard input")
    parser.add_argument("--trust-anchor", required=True, metavar="NAME", help="the trust anchor's name, id or ARN")
    parser.add_argument(
        "--intermediates",
        type=Path,
        metavar="FILE",
        help="if an intermediate CA has signed the CRL, its certificate and any others below the anchor's CA",
    )


def _run(options: argparse.Namespace, output: Output) -> None:
    content = read_bytes(options.file, "a CRL")
    try:
        crl = _parse(content)
    except ValueError as error:
        raise CommandFailed(f"{options.file or STANDARD_INPUT}: {error}") from None
    intermediates = [] if options.intermediates is None else read_certificates(options.intermediates)
    with suppress(ValueError):  # The CRL's own file may have them.
        intermediates += certificates_in(content)
    data = crl.public_bytes(Encoding.PEM if intermediates else Encoding.DER)
    data += pem_of(dict.fromkeys(intermediates)).encode()
    if len(data) > wire.CRL_BYTES_MAX:
        raise CommandFailed(f"the CRL has {len(data):,} bytes, and the region accepts {wire.CRL_BYTES_MAX:,}")

    async def act(client: KeyClient) -> tuple[str, wire.Crl]:
        try:
            return await _store(client, await ANCHORS.arn(client, options.trust_anchor), crl, data)
        except errors.ValidationException as error:
            hint = "give their file with --intermediates" if "If an intermediate has" in error.message else None
            raise CommandFailed(error.message, code=error.code, hint=hint) from None

    outcome, stored = with_client(options, act)
    if not stored.enabled:  # Somebody has chosen that, but the job must not report a revocation.
        message = f"CRL {stored.name} is {outcome}, but it is disabled, so it revokes nothing"
        raise CommandFailed(message, hint=CRLS.command("enable", stored))
    line = f"CRL {stored.name} is {outcome}. Revoked certificates: {stored.revoked_count:,}"
    output.result({"Outcome": outcome, "Crl": stored}, lines=[printable(line)])


async def _store(
    client: KeyClient, anchor_arn: str, crl: x509.CertificateRevocationList, data: bytes
) -> tuple[str, wire.Crl]:
    api, same_issuer = client.rolesanywhere, (anchor_arn, shown(crl.issuer))
    candidates = [one for one in await CRLS.all(client) if (one.trust_anchor_arn, one.issuer) == same_issuer]
    for one in sorted(candidates, key=lambda one: not one.enabled):
        if (await api.get_crl(crl_id=one.crl_id)).crl.crl_data == data:
            return "unchanged", one
        try:
            return "updated", (await api.update_crl(crl_id=one.crl_id, crl_data=data)).crl
        except errors.ValidationException as error:
            # A CA may have a CRL for each of its keys. Only the region knows which key has signed one.
            if error.message != wire.OTHER_SCOPE_TEXT:
                raise
    name = name_after(crl.issuer)
    return "imported", (await api.import_crl(name=name, trust_anchor_arn=anchor_arn, crl_data=data, enabled=True)).crl


def _parse(content: bytes) -> x509.CertificateRevocationList:
    """Raises ValueError."""
    pem = as_pem(content)
    if pem is not None and pem.count(b"-----BEGIN X509 CRL-----") > 1:
        raise ValueError("the file has several CRLs: import each by itself")
    try:
        crl = x509.load_der_x509_crl(content) if pem is None else x509.load_pem_x509_crl(pem)
        shown(crl.issuer)  # `cryptography` parses it only when it is used.
    except ValueError, KeyError, TypeError, x509.InvalidVersion:
        raise ValueError("the file has no readable CRL in PEM or DER") from None
    return crl
