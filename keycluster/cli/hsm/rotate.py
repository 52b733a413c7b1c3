"""`keycluster hsm rotate`: replaces the tenant's CA, the masking keys and the recovery key."""

import argparse
import os
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

from keycluster.cli.common.hsm_tenant import NOT_REACHED, OfficerSession, read_secret
from keycluster.cli.common.output import CommandFailed, Output, printable, when
from keycluster.cli.common.recovery_shares import new_recovery_key
from keycluster.cli.hsm.backups import backup_json, backup_lines, check_shares_place, new_backup_file, write_backup_file
from keycluster.cluster.environment import Environment
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.hsm import HsmRefusal
from keycluster.node.hsm.custody.approvals import fingerprint
from keycluster.node.hsm.custody.recovery_key import generate_recovery_key
from keycluster.node.hsm.officer import Officer
from keycluster.node.hsm.officer.rotation import (
    RotationPlan,
    RotationProgress,
    begin_rotation,
    continue_rotation,
    plan_rotation,
    settle_proposal,
    valid_certificates,
)
from keycluster.node.hsm.state.certificates import ClientCertificate
from keycluster.node.hsm.tenant import KnownCluster
from keycluster.node.hsm_link import HsmMember, LinkLost

DAY_S: Final = 86_400
EXPOSED_TEXT: Final = (
    "keys from before the rotation stay exposed to whoever has an earlier backup and its shares, or a member's disk: "
    "replace them"
)
UNCERTAIN_HINT: Final = "keep the new shares, and run the command again: it finds out whether the rotation has begun"


def rotate(options: argparse.Namespace, output: Output) -> int:
    """Returns exit status 1 while a member lacks a part of the rotation."""
    session = OfficerSession(options)
    had_proposal = session.tenant.proposed is not None
    if options.new_passphrase_file is not None:
        session.change_passphrase(read_secret(options.new_passphrase_file, "New passphrase"))
    session.run(lambda officer, _known, _environment: settle_proposal(officer, save=session.save))
    if had_proposal and not session.tenant.is_rotating:
        _say(output, "the interrupted rotation had not begun, so any shares from it are useless: destroy them")
    if options.resume and not session.tenant.is_rotating:
        if not session.tenant.rotations:
            raise CommandFailed("there is no rotation to resume")
        return _report(output, session, session.run(partial(_continue, output)), {}, [])
    if options.backup is None:
        raise CommandFailed("a rotation ends with a backup: give --backup FILE", status=2)
    with new_backup_file(options.backup) as file:
        if session.tenant.is_rotating:
            _say(output, f"resuming rotation {len(session.tenant.rotations)}, with the shares that it has handed out")
        else:
            _begin(options, output, session)
        progress = session.run(partial(_continue, output))
        if not progress.is_complete:
            reasons = "; ".join(f"{node}: {reason}" for node, reason in progress.waiting.items())
            hint = "start or remove those members, and run the command again. Until then new keys are still exposed"
            raise CommandFailed(f"the CA is replaced, but the rotation isn't complete ({reasons})", hint=hint)
        _say(output, "taking a backup")
        backup, fetched = write_backup_file(session, file, options.backup)
    session.finish_rotation()
    lines = [f"{options.backup} is written", *backup_lines(backup, fetched.content)]
    lines.append(f"other copies of {options.tenant} are now useless: back it up again")
    value = {"Backup": {"File": str(options.backup), **backup_json(backup, fetched.content)}}
    return _report(output, session, progress, value, lines)


def _begin(options: argparse.Namespace, output: Output, session: OfficerSession) -> None:
    check_shares_place(options, output)

    async def act(officer: Officer, _known: KnownCluster, environment: Environment) -> None:
        shared = new_recovery_key(options, officer.tenant.cluster_id, environment.entropy, kind="HSM cluster")
        plan = await plan_rotation(officer, remove=options.remove, now_s=environment.clock.wall() // SECOND)
        _confirm(plan, options, output)
        threshold, count = options.shares
        try:
            await begin_rotation(
                officer,
                plan,
                renewal_s=options.renewal_days * DAY_S,
                new_recovery_key=partial(
                    generate_recovery_key,
                    shared=shared.key,
                    threshold=threshold,
                    shares=count,
                    entropy=environment.entropy,
                ),
                hand_out_shares=shared.hand_out,
                save=session.save,
                environment=environment,
            )
        except (HsmRefusal, LinkLost) as error:
            raise CommandFailed(str(error), hint=UNCERTAIN_HINT if session.tenant.proposed else "") from None
        _say(output, "the CA and the recovery key are replaced")

    session.run(act)


def _confirm(plan: RotationPlan, options: argparse.Namespace, output: Output) -> None:
    """Shows who keeps access, and raises CommandFailed unless the officer confirms exactly that."""
    if options.confirm == plan.code:
        return
    if output.json:
        output.result(_plan_json(plan), lines=[])
    for line in _plan_lines(plan, options.renewal_days):
        _say(output, line)
    again = f"if this is right, run the command with --confirm {plan.code}"
    if options.confirm is not None:
        raise CommandFailed("--confirm doesn't match the members and clients above: nothing was rotated", hint=again)
    if output.json or sys.stdin is None or not os.isatty(0):
        raise CommandFailed("the members and clients above must be confirmed: nothing was rotated", hint=again)
    print("Is every one of them yours? Type yes to rotate: ", end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip().lower() != "yes":
        hint = "--remove NODE leaves a member out. Revoke unknown certificates, and reset the users of unknown regions"
        raise CommandFailed("nothing was rotated", hint=hint)


def _plan_json(plan: RotationPlan) -> dict[str, object]:
    def members(listed: Sequence[HsmMember]) -> list[dict[str, str]]:
        return [{"Node": m.node, "Az": m.az, "Address": m.address, "Key": fingerprint(m.identity_key)} for m in listed]

    return {
        "Confirm": plan.code,
        "Present": members(plan.present),
        "Absent": members(plan.absent),
        "Removed": members(plan.removed),
        "Regions": [{"User": r.user, "Address": r.address, "Key": fingerprint(r.public_key)} for r in plan.regions],
        "Certificates": [{"Name": each.name, "Serial": each.serial} for each in plan.certificates],
    }


def _plan_lines(plan: RotationPlan, renewal_days: int) -> list[str]:
    def member(each: HsmMember) -> str:
        return f"  {each.node} in AZ {each.az} at {each.address}, key {fingerprint(each.identity_key)}"

    regions = [f"  {each.user} from {each.address}, key {fingerprint(each.public_key)}" for each in plan.regions]
    fate = f"stay valid for {renewal_days} days" if renewal_days else "stop working"
    sections = {
        "These members get the new keys:": [*map(member, plan.present)],
        "These aren't available, and get them with --resume. Remove any whose disk may be stolen:": [
            *map(member, plan.absent)
        ],
        "These are removed, with anything that only they have:": [*map(member, plan.removed)],
        "These regions stay connected. Any other needs `keycluster hsm register`:": regions or ["  none"],
        f"These client certificates {fate}:": _certificate_lines(plan.certificates),
    }
    return [line for heading, lines in sections.items() if lines for line in (heading, *lines)]


def _certificate_lines(certificates: Sequence[ClientCertificate]) -> list[str]:
    return [f"  {each.name} {each.serial}" for each in certificates]


async def _continue(
    output: Output, officer: Officer, _known: KnownCluster, environment: Environment
) -> RotationProgress:
    return await continue_rotation(officer, environment=environment, progress=partial(_say, output))


def _report(
    output: Output, session: OfficerSession, progress: RotationProgress, value: Mapping[str, object], lines: list[str]
) -> int:
    chain = session.tenant.chain
    valid = session.run(
        lambda officer, _, environment: valid_certificates(officer, now_s=environment.clock.wall() // SECOND)
    )
    expiring = {
        each: chain.renew_by_s(issuer)
        for each in valid
        if (issuer := chain.issuer_of(each.der)) is not None and issuer < chain.generation
    }
    lines = [
        f"rotation {chain.generation} is complete" if progress.is_complete else "the rotation isn't complete",
        *lines,
        *(f"{node} lacks the new keys ({reason})" for node, reason in progress.waiting.items()),
        *(["once it serves, run `keycluster hsm rotate --resume`; or remove it"] if progress.waiting else []),
        *([f"replace and revoke these certificates by {when(min(expiring.values()))}:"] if expiring else []),
        *_certificate_lines(list(expiring)),
        EXPOSED_TEXT,
    ]
    renewals = [{"Name": each.name, "Serial": each.serial, "RenewBy": time} for each, time in expiring.items()]
    value = {"Generation": chain.generation, **value, "Renew": renewals, "Missing": list(progress.waiting)}
    output.result(value, lines=[printable(line) for line in lines])
    return NOT_REACHED if progress.waiting else 0


def _say(output: Output, text: str) -> None:
    if not output.json:
        print(printable(text), file=sys.stderr, flush=True)
