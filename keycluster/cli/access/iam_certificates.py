"""`keycluster iam trust-anchor …`, `iam certificate-profile …` and `iam crl …`, except `iam crl import`."""

import argparse
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final, Unpack

from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.output import Output, printable, when
from keycluster.cli.common.traits import Traits
from keycluster.reports.certificate_resources import ANCHORS, CRLS, PROFILES, Kind
lazy from keycluster.cli.common.certificate_files import anchor_source, read_certificates
lazy from keycluster.cluster.wire import rolesanywhere as wire

UPDATE_DESCRIPTION: Final = (
    "Replaces the trust anchor's CAs with those in the file, and ends the sessions of the CAs that it lacks. To move "
    "to a new CA without an outage, give a file with both, and later one with only the new CA."
)

_Commands = argparse._SubParsersAction
_Details = Callable[[Any], list[list[str]]]
"""Returns the rows that only one kind has: pairs of a label and a value."""


def add_anchors(commands: _Commands[argparse.ArgumentParser]) -> None:
    _add_shared(commands, ANCHORS, _anchor_details, "CA", enabling="let its certificates log in")
    update = _command(
        commands,
        ANCHORS,
        "update",
        "replace a trust anchor's CAs",
        _update_anchor,
        description=UPDATE_DESCRIPTION,
        destructive=True,
        examples=["Example-Root --ca old-and-new.pem"],
    )
    update.add_argument("--ca", type=Path, required=True, metavar="FILE", help="the CAs' certificates, in PEM or DER")


def add_profiles(commands: _Commands[argparse.ArgumentParser]) -> None:
    _add_shared(commands, PROFILES, _profile_details, "role", enabling="let certificates assume its roles")


def add_crls(commands: _Commands[argparse.ArgumentParser]) -> None:
    _add_shared(commands, CRLS, _crl_details, "issuer", enabling="end the sessions of its certificates")


def _add_shared(
    commands: _Commands[argparse.ArgumentParser], kind: Kind[Any], details: _Details, listed: str, *, enabling: str
) -> None:
    """`listed` is the label of the details that `list` shows."""
    region_command(commands, "list", f"list the account's {kind.noun}s", partial(_list, kind, details, listed))
    _command(commands, kind, "describe", f"show a {kind.noun}", partial(_describe, kind, details))
    _command(commands, kind, "enable", f"enable a {kind.noun}, and {enabling}", partial(_change, kind, "enable"))
    for verb in ("disable", "delete"):
        description = f"{verb.title()}s a {kind.noun} at every node. {kind.when_disabled}"
        run = partial(_change, kind, verb)
        _command(commands, kind, verb, f"{verb} a {kind.noun}", run, description=description, destructive=True)


def _command(
    commands: _Commands[argparse.ArgumentParser],
    kind: Kind[Any],
    verb: str,
    help_text: str,
    run: Callable[[argparse.Namespace, Output], None],
    *,
    description: str = "",
    **traits: Unpack[Traits],
) -> argparse.ArgumentParser:
    parser = region_command(commands, verb, help_text, run, description=description, **traits)
    parser.add_argument("name", metavar="NAME", help=f"the {kind.noun}'s name, id or ARN")
    return parser


def _list(kind: Kind[Any], details: _Details, listed: str, options: argparse.Namespace, output: Output) -> None:
    resources, rows = sorted(with_client(options, kind.all), key=lambda one: one.name), []
    for one in resources:
        first, *others = [value for label, value in details(one) if label == listed] or ["-"]
        rows += [[one.name, kind.id_of(one), _state(one), first], *(["", "", "", value] for value in others)]
    output.table(["NAME", "ID", "STATE", listed.upper()], rows, value={f"{_json_key(kind)}s": resources})


def _describe(kind: Kind[Any], details: _Details, options: argparse.Namespace, output: Output) -> None:
    found = with_client(options, lambda client: kind.call(client, "get", options.name))
    rows = [[kind.noun, found.name], ["ARN", kind.arn_of(found)], ["state", _state(found)], *details(found)]
    rows += [["created", when(found.created_at)], ["updated", when(found.updated_at)]]
    output.table(["", ""], rows, value={_json_key(kind): found})


def _change(kind: Kind[Any], verb: str, options: argparse.Namespace, output: Output) -> None:
    changed = with_client(options, lambda client: kind.call(client, verb, options.name))
    line = f"{kind.noun} {changed.name} is {verb}d" + ("" if verb == "enable" else f". {kind.when_disabled}")
    output.result({_json_key(kind): changed}, lines=[printable(line)])


def _update_anchor(options: argparse.Namespace, output: Output) -> None:
    source = anchor_source(read_certificates(options.ca))
    anchor = with_client(options, lambda client: ANCHORS.call(client, "update", options.name, source=source))
    lines = [f"trust anchor {anchor.name} has the CA {value}" for _, value in _anchor_details(anchor)]
    output.result({"TrustAnchor": anchor}, lines=list(map(printable, lines)))


def _json_key(kind: Kind[Any]) -> str:
    return kind.field.title().replace("_", "")


def _state(resource: Any) -> str:
    return "enabled" if resource.enabled else "disabled"


def _anchor_details(anchor: wire.TrustAnchor) -> list[list[str]]:
    return [["CA", f"{one.subject}, until {when(one.expires_at)}"] for one in anchor.authorities]


def _profile_details(profile: wire.Profile) -> list[list[str]]:
    policies = [*(profile.managed_policy_arns or ()), *filter(None, [profile.session_policy])]
    return [
        *(["role", arn] for arn in profile.role_arns),
        ["sessions", f"{profile.duration_seconds:,} s at most"],
        ["session names", "the caller's choice" if profile.accept_role_session_name else "serial numbers"],
        *(["session policy", " ".join(policy.split())] for policy in policies),
    ]


def _crl_details(crl: wire.Crl) -> list[list[str]]:
    return [["trust anchor", crl.trust_anchor_arn], ["issuer", crl.issuer], ["revoked", f"{crl.revoked_count:,}"]]
