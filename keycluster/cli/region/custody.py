"""Shows a region's custody changes, and manages its quorum."""

import argparse
import sys
from collections.abc import AsyncIterator
from typing import Final

lazy from cryptography import x509
lazy from cryptography.hazmat.primitives.hashes import SHA256

from keycluster import KeyClient
from keycluster.cli.common.approving_client import get_approved
from keycluster.cli.common.connection import with_client
from keycluster.cli.common.output import CommandFailed, Output, printable, when
from keycluster.cluster.crypto.approvals import fingerprint
from keycluster.cluster.wire.custody import CustodyStatus, QuorumOfficer
from keycluster.reports.listings import (
    all_access_keys,
    all_accounts,
    all_bindings,
    all_issuers,
    all_join_tokens,
    all_organisation_accounts,
    all_people,
    all_services,
)
lazy from keycluster.cli.common.officer_keys import read_quorum, with_kept_validity
lazy from keycluster.cluster.wire.nodes import PublicAddress
lazy from keycluster.reports.impacts.accounts import label
lazy from keycluster.reports.impacts.operators import described
lazy from keycluster.reports.issuer_sources import discovery_source

CHANGE_COLUMNS: Final = ("TIME", "EVENT", "CALLER", "APPROVED BY", "CHANGE")
IN_FORCE: Final = "in force now, however long ago it was set up. Check that each is yours:"


def list_changes(options: argparse.Namespace, output: Output) -> None:
    status = with_client(options, lambda client: client.describe_custody())
    output.table(CHANGE_COLUMNS, change_rows(status), value={"Changes": status.changes})
    if not output.json:
        print(unlisted_changes(status), file=sys.stderr)


def change_rows(status: CustodyStatus) -> list[list[str]]:
    changes = sorted(
        ((kind.event, one) for kind in status.changes for one in kind.changes), key=lambda pair: pair[1].time
    )
    return [
        [when(one.time), event, one.caller, ", ".join(one.approved_by) or "-", one.description]
        for event, one in changes
    ]


def unlisted_changes(status: CustodyStatus) -> str:
    more = "".join(f"earlier {kind.event} events, " for kind in status.changes if kind.has_more)
    return (
        f"not listed: {more}changes older than 30 days, and any from before region version 5. "
        "`keycluster audit query --custody` searches the trail"
    )


def show(options: argparse.Namespace, output: Output) -> None:
    status = with_client(options, lambda client: client.describe_custody())
    lines = _quorum_lines(status)
    for one in status.requests:
        state = "approved" if one.is_approved else "not approved"
        lines.append(
            printable(f"request {one.approval_request_id}, {state}, valid until {when(one.expires)}: {one.description}")
        )
    output.result(_quorum_json(status) | {"Requests": status.requests}, lines=lines)


def set_quorum(options: argparse.Namespace, output: Output) -> None:
    quorum = read_quorum(options)
    officers = [QuorumOfficer(name=one.name, public_key=one.public_key) for one in quorum.officers]

    async def act(client: KeyClient) -> tuple[CustodyStatus, list[str]]:
        now = await client.describe_custody()
        valid_s = with_kept_validity(quorum, options, threshold=now.threshold, valid_s=now.valid_seconds).valid_s
        await client.set_quorum(threshold=quorum.threshold, officers=officers, valid_seconds=valid_s)
        # Only now, because a thief could add something between a listing and the quorum's start.
        return await client.describe_custody(), [item async for item in _inventory(client)]

    status, earlier = with_client(options, act)
    lines = [*_quorum_lines(status), "this quorum hasn't approved what was set up before it. Check each of these:"]
    lines += (f"  {printable(item)}" for item in earlier)
    lines.append(
        "not listed: the users, roles, grants and policies that these access keys have made, which outlast them. "
        "Have each account run `keycluster account review`"
    )
    output.result(_quorum_json(status) | {"SetUpBefore": earlier}, lines=lines)


def turn_off(options: argparse.Namespace, output: Output) -> None:
    async def act(client: KeyClient) -> CustodyStatus:
        if not (await client.describe_custody()).threshold:
            raise CommandFailed("the quorum is off already")
        await client.set_quorum(threshold=0)
        return await client.describe_custody()

    status = with_client(options, act)
    output.result(_quorum_json(status), lines=_quorum_lines(status))


def collect(options: argparse.Namespace, output: Output) -> None:
    with_client(options, lambda client: get_approved(client, options.request_id, options.approvals))
    line = f"request {options.request_id} is approved: the call that opened it can now succeed once"
    output.result({"Request": options.request_id}, lines=[line])


async def in_force(client: KeyClient) -> list[str]:
    """For a review after a theft. The list of changes has only recent ones, which a thief can crowd out.

    A lock-out has ended the earlier access keys, and roots' new ones are the operator's own work.
    """
    status = await client.describe_custody()
    officers = [f"officer {one.name} with the key {fingerprint(one.public_key)}" for one in status.officers]
    found = [f"a quorum of {status.threshold}, for {status.valid_seconds:,} s", *officers] if status.threshold else []
    found += [item async for item in _inventory(client, only_operators_keys=True)]
    closing = (one for one in await all_accounts(client) if one.state == "Closing")
    found += (f"closure of account {label(one)}, which destroys its keys at {when(one.closes_at)}" for one in closing)
    if (guardrail := (await client.get_guardrail()).policy) is not None:
        found.append(f"guardrail {' '.join(guardrail.split())}")
    if people := sum(one.revoked is None for one in await all_people(client)):
        found.append(f"people who may sign on: {people:,}. `keycluster operator list` must show leavers as revoked")
    return found


async def _inventory(client: KeyClient, *, only_operators_keys: bool = False) -> AsyncIterator[str]:
    """Yields everything that a custody operation has set up, and that may still have an effect.

    Each line has every field that decides who gains what, or a thief changes that field of the operator's own entry.
    """
    # Tokens come before nodes: a token that is used in between then appears in one of the two lists.
    for token in await all_join_tokens(client):
        if token.used_by is None:
            yield f"join token {token.token_id}, valid until {when(token.expires)}"
    status = await client.node_status()
    for member in status.members:
        yield f"node {member.node_id} at {member.native_address}"
    if status.backups is not None and status.backups.recovery_key:
        yield f"recovery key {status.backups.recovery_key}: prove that its shares work, with `backup verify --decrypt`"
    for key in await all_access_keys(client):
        if (key.operator and key.active) if only_operators_keys else (key.principal or ":root").endswith(":root"):
            holder = f"an operator with the scope {key.scope}" if key.operator else "the root"
            kind = "access key" if key.active else "deactivated access key"
            yield f"{kind} {key.access_key_id} of {holder}, in account {key.account}"
    for link in (await client.list_region_links()).links:
        peer = f", with the fingerprint {link.peer_fingerprint}" if link.peer_fingerprint else ""
        yield f"link to region {link.peer_region} ({link.state}), for the accounts {', '.join(link.accounts)}{peer}"
    for issuer in await all_issuers(client):
        source = "a file" if issuer.discovery is None else discovery_source(issuer.discovery)
        keys, audiences = ", ".join(issuer.key_fingerprints), ", ".join(issuer.audiences)
        yield f"issuer {issuer.url}, with the keys {keys} from {source}, for the audiences {audiences}"
    for binding in await all_bindings(client):
        left = "" if binding.accounts_left is None else f", and can open {binding.accounts_left:,} accounts"
        yield f"{described(binding)}. It is recorded in account {binding.account}{left}"
    for service in await all_services(client):
        yield f"service {service.name} of account {service.account}"
    for entry in await all_organisation_accounts(client):
        path = f", at {entry.path}" if entry.path else ""
        yield f"account {entry.account} in organisation {entry.organisation_id}{path}"
    if (address := (await client.list_nodes()).public_address) is not None:
        yield f"public address {address.url}, with {_authorities_of(address)}"


def _authorities_of(address: PublicAddress) -> str:
    if address.ca_certificates is None:
        return "the system's CAs" if address.uses_system_cas else "the region's CA"
    authorities = x509.load_pem_x509_certificates(address.ca_certificates.encode())
    return f"the CAs {', '.join(one.fingerprint(SHA256()).hex() for one in authorities)}"


def _quorum_lines(status: CustodyStatus) -> list[str]:
    if not status.threshold:
        return ["the quorum is off: an operator's access key with the scope all suffices for every command"]
    return [
        f"custody changes need approval within {status.valid_seconds:,} s by {status.threshold} of:",
        *(f"  {one.name}: key {fingerprint(one.public_key)}" for one in status.officers),
    ]


def _quorum_json(status: CustodyStatus) -> dict[str, object]:
    officers = [{"Name": one.name, "Fingerprint": fingerprint(one.public_key)} for one in status.officers]
    return {"Threshold": status.threshold, "Officers": officers, "ValidForSeconds": status.valid_seconds}
