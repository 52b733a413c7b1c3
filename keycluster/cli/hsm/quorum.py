"""`keycluster hsm quorum …`: sets and shows which M of N people must approve an HSM cluster's admin commands."""

import argparse
from typing import Any

from keycluster.cli.common.hsm_tenant import report_change, require_all_members, warn, with_officer
from keycluster.cli.common.officer_keys import read_quorum, with_kept_validity
from keycluster.cli.common.output import CommandFailed, Output
from keycluster.cluster.crypto.approvals import (
    fingerprint,
)
from keycluster.cluster.environment import Environment
from keycluster.cluster.wire.approvals import (
    Quorum,
)
from keycluster.cluster.wire.hsm import Spread
from keycluster.cluster.wire.hsm_custody import SetQuorum
from keycluster.node.hsm.custody.quorum_record import stored_quorum
from keycluster.node.hsm.tenant import KnownCluster
from keycluster.officer import Officer
from keycluster.officer.backup_client import read_custody


def set_quorum(options: argparse.Namespace, output: Output) -> int:
    quorum = read_quorum(options, has_unattended_backups=options.unattended_backups)
    if quorum.threshold == len(quorum.officers):
        warn("if one officer loses their key, only a restore from a backup can change this cluster again")
    return _change(quorum, options, output)


def turn_off(options: argparse.Namespace, output: Output) -> int:
    return _change(Quorum(), options, output)


def _change(quorum: Quorum, options: argparse.Namespace, output: Output) -> int:
    async def act(officer: Officer, _known: KnownCluster, _environment: Environment) -> Spread:
        nonlocal quorum
        records, missing = await read_custody(officer)
        stored = stored_quorum(records.get)
        if quorum.threshold:
            quorum = with_kept_validity(quorum, options, threshold=stored.threshold, valid_s=stored.valid_s)
        elif not stored.threshold:
            raise CommandFailed("quorum approval is off already")
        if missing:  # The member checks this too, but only after the officers have approved.
            reasons = "; ".join(f"{node}: {why}" for node, why in missing.items())
            raise CommandFailed(f"every member must be running ({reasons})", hint="start it, or remove it")
        async with officer.any_link() as link:
            return await link.ask(SetQuorum(quorum), Spread)

    missing = with_officer(options, act).missing
    return report_change(output, quorum_json(quorum), [quorum_text(quorum)], missing)


def show(options: argparse.Namespace, output: Output) -> None:
    records, missing = with_officer(options, lambda officer, _known, _environment: read_custody(officer))
    quorum = stored_quorum(records.get)
    lines = [quorum_text(quorum), *(f"  {each.name}: key {fingerprint(each.public_key)}" for each in quorum.officers)]
    output.result({**quorum_json(quorum), "Missing": list(missing)}, lines=lines)
    require_all_members(missing)


def quorum_text(quorum: Quorum) -> str:
    if not quorum.threshold:
        return "quorum approval is off: the tenant directory suffices for every command"
    names = ", ".join(each.name for each in quorum.officers)
    backups = ", except for `backup create`" if quorum.has_unattended_backups else ""
    return f"commands need approval by {quorum.threshold} of {names} within {quorum.valid_s:,} s{backups}"


def quorum_json(quorum: Quorum) -> dict[str, Any]:
    return {
        "Threshold": quorum.threshold,
        "Officers": [{"Name": each.name, "Fingerprint": fingerprint(each.public_key)} for each in quorum.officers],
        "ValidForSeconds": quorum.valid_s,
        "UnattendedBackups": quorum.has_unattended_backups,
    }
