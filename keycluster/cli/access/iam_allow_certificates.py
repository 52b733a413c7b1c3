"""`keycluster iam role allow-certificates`: sets up a trust anchor, a profile and a trust policy in one step."""

import argparse
import shlex
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

lazy from cryptography import x509

from keycluster.cli.access.iam_sessions import role_name
from keycluster.cli.common.connection import endpoints_file, read_region, region_command, with_client
from keycluster.cli.common.output import CommandFailed, Output, printable
from keycluster.cli.common.policy_documents import document
from keycluster.reports.certificate_resources import ANCHORS, PROFILES, Kind, valid_name
from keycluster.reports.command_lines import command
lazy from keycluster import KeyClient
lazy from keycluster.cli.access.certificate_trust import admitting, subject_tags, with_statement
lazy from keycluster.cli.common.addresses import aws_endpoint, current_entry
lazy from keycluster.cli.common.certificate_files import anchor_source, name_after, read_certificates
lazy from keycluster.client import errors
lazy from keycluster.client.certificate_files import certificates_in
lazy from keycluster.cluster.wire import iam
lazy from keycluster.cluster.wire import rolesanywhere as wire

DESCRIPTION: Final = (
    "Lets a CA's certificates with a given name assume a role. It creates the trust anchor, the role and the profile "
    "unless they exist, adds to the role's trust policy, and prints the machine's settings. Repeat it to admit more "
    "names. In a name, * matches any characters. See docs/access/certificates.md."
)


def add_to(roles: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = region_command(
        roles,
        "allow-certificates",
        "let machines assume a role with their certificates",
        _run,
        description=DESCRIPTION,
        examples=["db --ca ca.pem --subject CN=db1,O=Example", "db --ca ca.pem --uri 'spiffe://example.org/db/*'"],
    )
    parser.add_argument("name", metavar="NAME", help="the role name")
    parser.add_argument("--ca", type=Path, metavar="FILE", help="the CA's certificate, in PEM or DER")
    which = parser.add_mutually_exclusive_group(required=True)
    which.add_argument("--subject", metavar="NAME", help="attributes that the subject must have; it may have others")
    which.add_argument("--uri", metavar="URI", help="the certificate's first URI, such as a SPIFFE id")
    which.add_argument("--dns", metavar="NAME", help="the certificate's first DNS name")
    which.add_argument("--any-certificate", action="store_true", help="admit every certificate of the CA")
    parser.add_argument(
        "--trust-anchor",
        metavar="NAME",
        help="the trust anchor to use or create (default: the one with this CA, or a new one with the CA's name)",
    )
    parser.add_argument(
        "--certificate-profile",
        metavar="NAME",
        help="the profile to use or create (default: the one that lists the role, or a new one with the role's name)",
    )


def _run(options: argparse.Namespace, output: Output) -> None:
    if options.ca is None and options.trust_anchor is None:
        raise CommandFailed("give --ca FILE, or an existing anchor with --trust-anchor NAME", status=2)
    tags, changes = _required_tags(options), list[str]()
    authorities = [] if options.ca is None else read_certificates(options.ca)
    name = role_name(options.name) or ""

    async def act(client: KeyClient) -> tuple[str, str, str]:
        # All choices come before the first change, so that a refusal leaves nothing behind.
        role = None
        with suppress(errors.NoSuchEntityException):
            role = (await client.iam.get_role(role_name=name)).role
        anchor = _choose_anchor(await ANCHORS.all(client), options.trust_anchor, authorities)
        profile = _choose_profile(await PROFILES.all(client), options.certificate_profile, name, role)
        anchor_arn = await _put_anchor(client, anchor, authorities, changes)
        role_arn = await _put_role(client, role or name, admitting(anchor_arn, tags), changes)
        return anchor_arn, await _put_profile(client, profile, role_arn, changes), role_arn

    try:
        arns = with_client(options, act)
    except CommandFailed as failure:
        if changes:
            failure.hint = f"{'; '.join(changes)}. Repeat the command to finish"
        raise
    _report(options, output, changes, arns)


def _required_tags(options: argparse.Namespace) -> dict[str, str]:
    if options.any_certificate:
        return {}
    if options.subject is not None:
        tags = subject_tags(options.subject)
    else:
        tags = {"x509SAN/DNS": options.dns} if options.uri is None else {"x509SAN/URI": options.uri}
    if not any(value.strip("*") for value in tags.values()):  # An unset variable in a script, for example.
        raise CommandFailed("the name is empty, or only *", hint="to admit all, give --any-certificate", status=2)
    return tags


def _choose_anchor(
    anchors: list[wire.TrustAnchor], named: str | None, authorities: list[x509.Certificate]
) -> wire.TrustAnchor | str:
    """Returns an existing anchor, or the name for a new one."""

    def stored(anchor: wire.TrustAnchor) -> list[x509.Certificate]:
        return certificates_in((anchor.source.source_data.x509_certificate_data or "").encode())

    def shared(anchor: wire.TrustAnchor) -> list[bool]:
        keys = [one.public_key() for one in stored(anchor)]
        return [one.public_key() in keys for one in authorities]

    if named is not None:
        anchor = ANCHORS.among(anchors, named)
        if anchor is None and not (authorities and ANCHORS.is_name(named)):
            raise ANCHORS.missing(named)
        if anchor is not None and not all(shared(anchor)):
            hint = f"to replace its CAs: {ANCHORS.command('update', anchor, ca='FILE')}"
            raise CommandFailed(f"trust anchor {anchor.name} lacks a CA that the file has", hint=hint)
        return named if anchor is None else _enabled(ANCHORS, anchor)
    # A second anchor for one CA would evade the CRLs of the first. One with further CAs admits more than was asked.
    name = name_after(authorities[0].subject)
    related = [one for one in anchors if any(shared(one))] or [one for one in anchors if one.name == name]
    if len(related) == 1 and set(stored(related[0])) == set(authorities):
        return _enabled(ANCHORS, related[0])
    if related:
        message = f"the account has a similar trust anchor already: {', '.join(one.name for one in related)}"
        raise CommandFailed(message, hint="choose one, or name a new one, with --trust-anchor NAME")
    return name


def _choose_profile(
    profiles: list[wire.Profile], named: str | None, name: str, role: iam.Role | None
) -> wire.Profile | str:
    """Returns an existing profile, or the name for a new one."""
    if named is not None:
        profile = PROFILES.among(profiles, named)
        if profile is None and not PROFILES.is_name(named):
            raise PROFILES.missing(named)
        return named if profile is None else _enabled(PROFILES, profile)
    # A second profile for one role would evade the session policies of the first. A deleted role's entry stays.
    listing = [
        one
        for one in profiles
        if any(arn == role.arn if role else arn.endswith(f":role/{name}") for arn in one.role_arns)
    ]
    if len(listing) == 1:
        return _enabled(PROFILES, listing[0])
    if related := listing or [one for one in profiles if one.name == valid_name(name)]:
        message = f"the account has a similar profile already: {', '.join(one.name for one in related)}"
        raise CommandFailed(message, hint="choose one, or name a new one, with --certificate-profile NAME")
    return valid_name(name)


def _enabled[R: (wire.TrustAnchor, wire.Profile)](kind: Kind[R], resource: R) -> R:
    """A repeated script must not undo a revocation."""
    if not resource.enabled:
        raise CommandFailed(f"{kind.noun} {resource.name} is disabled", hint=kind.command("enable", resource))
    return resource


async def _put_anchor(
    client: KeyClient, anchor: wire.TrustAnchor | str, authorities: list[x509.Certificate], changes: list[str]
) -> str:
    if not isinstance(anchor, str):
        return anchor.trust_anchor_arn
    created = await client.rolesanywhere.create_trust_anchor(
        name=anchor, source=anchor_source(authorities), enabled=True
    )
    changes.append(f"created trust anchor {anchor}")
    return created.trust_anchor.trust_anchor_arn


async def _put_role(client: KeyClient, role: iam.Role | str, statement: dict[str, Any], changes: list[str]) -> str:
    if isinstance(role, str):
        created = await client.iam.create_role(role_name=role, assume_role_policy_document=document(statement))
        changes.append(f"created role {role}, without permissions")
        return created.role.arn
    if (policy := with_statement(role.assume_role_policy_document, statement)) is not None:
        await client.iam.update_assume_role_policy(role_name=role.role_name, policy_document=policy)
        changes.append(f"added the certificates to the trust policy of role {role.role_name}")
    return role.arn


async def _put_profile(client: KeyClient, profile: wire.Profile | str, role_arn: str, changes: list[str]) -> str:
    api = client.rolesanywhere
    if isinstance(profile, str):
        created = await api.create_profile(name=profile, role_arns=[role_arn], enabled=True)
        changes.append(f"created profile {profile}")
        return created.profile.profile_arn
    if role_arn not in profile.role_arns:
        await api.update_profile(profile_id=profile.profile_id, role_arns=[*profile.role_arns, role_arn])
        changes.append(f"added the role to profile {profile.name}")
    return profile.profile_arn


def _report(options: argparse.Namespace, output: Output, changes: list[str], arns: tuple[str, str, str]) -> None:
    anchor_arn, profile_arn, role_arn = arns
    helper = [
        *("aws_signing_helper", "credential-process", "--certificate", "CERTIFICATE", "--private-key", "KEY"),
        *("--trust-anchor-arn", anchor_arn, "--profile-arn", profile_arn, "--role-arn", role_arn),
        *("--endpoint", _aws_url(options)),
    ]
    export = command(
        "endpoints export",
        "machine.json",
        certificate="CERTIFICATE",
        private_key="KEY",
        trust_anchor=anchor_arn,
        certificate_profile=profile_arn,
        assume_role=role_arn,
        **{name: getattr(options, name) for name in ("dir", "endpoints", "region")},
    )
    lines = [
        *(changes or ["the role admits these certificates already"]),
        f"trust anchor: {anchor_arn}",
        f"profile:      {profile_arn}",
        f"role:         {role_arn}",
        "Replace CERTIFICATE and KEY with the paths on the machine. For AWS's SDKs, put this into its ~/.aws/config:",
        f"  credential_process = {shlex.join(helper)}",
        "For Keycluster's clients, write its endpoints file:",
        f"  {export}",
    ]
    value = {"TrustAnchorArn": anchor_arn, "ProfileArn": profile_arn, "RoleArn": role_arn, "Changes": changes}
    output.result(value | {"CredentialProcess": shlex.join(helper)}, lines=list(map(printable, lines)))


def _aws_url(options: argparse.Namespace) -> str:
    """Returns a placeholder if the address is unknown, because the work is done."""
    with suppress(CommandFailed):
        endpoints = read_region(endpoints_file(options), options.region)
        return aws_endpoint(current_entry(options), endpoints, with_ca=False).url
    return "URL"
