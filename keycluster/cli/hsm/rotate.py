"""`keycluster hsm rotate`: replaces an HSM cluster's CA, masking keys and recovery key."""

import argparse
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from keycluster.cli.common.confirmation import confirm, has_terminal
from keycluster.cli.common.hsm_tenant import EARLIER_ATTEMPT_TEXT, NOT_REACHED, OfficerSession, warn
from keycluster.cli.common.output import CommandFailed, Output, printable, when
from keycluster.cli.common.recovery_shares import new_recovery_key
from keycluster.cli.common.secret_input import read_secret
from keycluster.cli.hsm.backup_report import old_material_lines
from keycluster.cli.hsm.backups import (
    backup_json,
    backup_lines,
    check_shares_place,
    confirm_backup_file,
    keep_shares,
    new_backup_file,
    write_backup_file,
)
from keycluster.cli.hsm.renewal_days import RENEWAL_DAYS_DEFAULT
from keycluster.cluster.crypto.approvals import fingerprint
from keycluster.cluster.environment import Environment
from keycluster.cluster.types import SECOND, NodeId
from keycluster.cluster.wire.hsm import HsmRefusal
from keycluster.cluster.wire.hsm_rotation import RotationState
from keycluster.node.common.hsm_protocol.link_client import HsmMember, LinkLost
from keycluster.node.hsm.custody.recovery_key import generate_recovery_key
from keycluster.node.hsm.state.certificates import ClientCertificate
from keycluster.node.hsm.state.expiries import effective_expiry_s
from keycluster.node.hsm.tenant import KnownCluster
from keycluster.officer import Officer
from keycluster.officer.backup_client import read_custody
from keycluster.officer.journal import JOURNAL_NAME
from keycluster.officer.rotation import (
    RotationPlan,
    RotationProgress,
    begin_rotation,
    continue_rotation,
    plan_rotation,
    read_set_aside,
    remove_members,
    settle_proposal,
    settle_set_aside_keys,
    survivors_tenant,
    valid_certificates,
)

DAY_S: Final = 86_400
EXPOSED_TEXT: Final = (
    "keys from before the rotation stay exposed to whoever has an earlier backup and its shares, or a member's disk: "
    "replace them"
)
UNBEGUN_TEXT: Final = (
    "the interrupted rotation has not begun: begin it again with new shares. Keep the earlier ones until "
    "`keycluster hsm backup verify --decrypt` has opened the rotation's backup with the new ones"
)
UNCERTAIN_HINT: Final = "keep all shares, and run the command again: it finds out whether the rotation has begun"


def rotate(options: argparse.Namespace, output: Output) -> int:
    """Replaces the HSM cluster's CA, masking keys and recovery key, or resumes doing so.

    Returns exit status 1 in any of these cases:

    - A member still lacks its new certificate or the new masking keys.
    - The new keys may be exposed, because a member may have received them before it was removed from the cluster.
    - A member missed the rotation and accepted updates under the old CA, which the officer must now review.
    """
    if (options.keep_keys or options.discard_keys) and not options.resume:
        raise CommandFailed("--keep-keys and --discard-keys need --resume", status=2)
    if both := sorted({*options.keep_keys} & {*options.discard_keys}):
        raise CommandFailed(f"the keys of {both[0]} can't be both kept and discarded", status=2)
    if options.for_survivors is not None:
        return _write_survivors_tenant(options, output)
    session = OfficerSession(options)
    if options.new_passphrase_file is not None:
        session.change_passphrase(read_secret(options.new_passphrase_file, "New passphrase"))
    _settle_interruption(output, session)
    if options.resume and not session.tenant.rotations:
        raise CommandFailed("there is no rotation to resume")
    if options.resume or session.tenant.is_rotating:
        _check_resumable(options, session)
    if options.resume and not session.tenant.is_rotating:
        return _report(output, session, session.run(partial(_continue, options, output)), {}, [])
    if options.backup is None:
        raise CommandFailed("a rotation ends with a backup: give --backup FILE", status=2)
    with new_backup_file(options.backup) as file:
        if session.tenant.is_rotating:
            _say(output, f"resuming rotation {len(session.tenant.rotations)}, with the shares that it has handed out")
        else:
            _begin(options, output, session)
        progress = session.run(partial(_continue, options, output))
        if not progress.is_complete:
            reasons = "; ".join(f"{node}: {reason}" for node, reason in progress.waiting.items())
            for line in _set_aside_lines(progress):
                _say(output, line)
            hint = "start, reconnect or remove those members, and run it again. Until then new keys are still exposed"
            raise CommandFailed(f"the CA is replaced, but the rotation isn't complete ({reasons})", hint=hint)
        _say(output, "taking a backup")
        backup, fetched = write_backup_file(session, file, options.backup)
    confirm_backup_file(session, backup)
    session.finish_rotation()
    lines = [f"{options.backup} is written", *backup_lines(backup, fetched.content)]
    lines += old_material_lines(session.run(lambda officer, _known, _environment: officer.statuses()))
    lines.append(f"other copies of {options.tenant} are now useless: back it up again")
    value = {"Backup": {"File": str(options.backup), **backup_json(backup, fetched.content)}}
    return _report(output, session, progress, value, lines, exposed_to=progress.removed)


def _settle_interruption(output: Output, session: OfficerSession) -> None:
    if session.run(lambda officer, _known, _environment: settle_proposal(officer, save=session.save), settles=False):
        warn(EARLIER_ATTEMPT_TEXT)
    if session.tenant.proposed is not None:
        _say(output, UNBEGUN_TEXT)


def _write_survivors_tenant(options: argparse.Namespace, output: Output) -> int:
    if options.resume or options.backup or options.remove or options.new_passphrase_file:
        raise CommandFailed("--for-survivors only writes a tenant directory: give it alone", status=2)
    session, directory = OfficerSession(options), options.for_survivors

    async def act(
        officer: Officer, known: KnownCluster, _environment: Environment
    ) -> tuple[list[NodeId], list[NodeId]]:
        tenant, survivors = await survivors_tenant(officer)
        session.write_copy(directory, tenant, known)
        return survivors, [member.node for member in officer.members if member.node not in survivors]

    survivors, lost = session.run(act)
    lines = [
        f"{directory} manages {', '.join(survivors)} with the retired CA; {options.tenant} is unchanged",
        "the retired CA, masking keys and recovery key are in force there, and members that you removed may be back",
        f"If {', '.join(lost) or 'the others'} can't be started again, run with --tenant {directory}:",
        "  1. keycluster hsm remove NODE --force, for each lost member, and erase its disk and token",
        "  2. keycluster hsm rotate, immediately. Then use that directory for everything, also for restores",
        f"  3. repeat the revocations that the survivors have missed: {JOURNAL_NAME} lists yours",
    ]
    output.result({"Tenant": str(directory), "Survivors": survivors, "Lost": lost}, lines=list(map(printable, lines)))
    return 0


def _check_resumable(options: argparse.Namespace, session: OfficerSession) -> None:
    """Raises CommandFailed if `hsm rotate` is resuming a CA rotation, and an option comes too late to affect it.

    An example is a `--renewal-days` that differs from the value with which the rotation began.
    """

    async def read_removed(officer: Officer, _known: KnownCluster, _environment: Environment) -> set[NodeId]:
        await officer.learn_members()
        return {*officer.member_records} - {member.node for member in officer.members}

    tenant, removed = session.tenant, session.run(read_removed)
    rotation = tenant.chain.rotations[-1]
    renewal_days = max(rotation.renew_by_s - rotation.time // SECOND, 0) // DAY_S
    ineffective = {
        "--remove": not removed.issuperset(options.remove),
        "--renewal-days": options.renewal_days not in (None, renewal_days),
        "--shares-to": options.shares_to is not None and not os.path.lexists(options.shares_to),
        "--backup": options.backup is not None and not tenant.is_rotating,
        "--new-passphrase-file": options.new_passphrase_file is not None and not tenant.is_rotating,
    }
    if flag := next((flag for flag, applies in ineffective.items() if applies), None):
        hint = "a new rotation, without --resume, applies it"
        if tenant.is_rotating:
            hint = "finish this one with `keycluster hsm rotate --resume --backup FILE`, and then rotate again"
        if flag == "--remove":
            hint = f"run `keycluster hsm remove NODE` first, or the member gets the new masking keys. Otherwise {hint}"
        raise CommandFailed(f"{flag} can't change rotation {tenant.chain.generation}, which has begun", hint=hint)


def _begin(options: argparse.Namespace, output: Output, session: OfficerSession) -> None:
    check_shares_place(options, output)
    renewal_days = RENEWAL_DAYS_DEFAULT if options.renewal_days is None else options.renewal_days

    async def act(officer: Officer, _known: KnownCluster, environment: Environment) -> None:
        keep_shares(options, (await read_custody(officer))[0])
        shared = new_recovery_key(options, officer.tenant.cluster_id, environment.entropy, kind="HSM cluster")
        plan = await plan_rotation(officer, remove=options.remove, now_s=environment.clock.wall() // SECOND)
        _confirm(plan, renewal_days, options, output)
        await remove_members(officer, plan, progress=partial(_say, output))
        threshold, count = options.shares
        try:
            await begin_rotation(
                officer,
                plan,
                renewal_s=renewal_days * DAY_S,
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


def _confirm(plan: RotationPlan, renewal_days: int, options: argparse.Namespace, output: Output) -> None:
    """Shows the members, regions and clients that will keep their access after the CA rotation.

    Raises CommandFailed unless the officer confirms that list, at the prompt or with its `--confirm` code.
    """
    if options.confirm == plan.confirmation_code:
        return
    if output.json:
        output.result(_plan_json(plan), lines=[])
    for line in _plan_lines(plan, renewal_days):
        _say(output, line)
    again = f"if this is right, run the command with --confirm {plan.confirmation_code}"
    if options.confirm is not None:
        raise CommandFailed("--confirm doesn't match the members and clients above: nothing was rotated", hint=again)
    if output.json or not has_terminal():
        raise CommandFailed("the members and clients above must be confirmed: nothing was rotated", hint=again)
    if not confirm("Is every one of them yours?", prompt="Type yes to rotate:"):
        hint = "--remove NODE leaves a member out. Revoke unknown certificates, and reset the users of unknown regions"
        raise CommandFailed("nothing was rotated", hint=hint)


def _plan_json(plan: RotationPlan) -> dict[str, object]:
    def members(listed: Sequence[HsmMember]) -> list[dict[str, str]]:
        return [{"Node": m.node, "Az": m.az, "Address": m.address, "Key": fingerprint(m.identity_key)} for m in listed]

    return {
        "Confirm": plan.confirmation_code,
        "Present": members(plan.present),
        "Absent": members(plan.absent),
        "Removed": members(plan.removed),
        "SetAside": _set_aside_json(plan.set_aside),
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
        "These are removed. Any that responds erases its keys, even only copies; the others are suspended:": [
            *map(member, plan.removed)
        ],
        **{
            f"These {state.set_aside:,} updates that {node} has set aside are destroyed. To keep the keys, first run "
            f"`keycluster hsm rotate --resume --keep-keys {node}`:": [f"  {each}" for each in state.set_aside_listed]
            for node, state in plan.set_aside.items()
        },
        "These regions stay connected. Any other needs `keycluster hsm register`:": regions or ["  none"],
        f"These client certificates {fate}:": _certificate_lines(plan.certificates),
    }
    return [line for heading, lines in sections.items() if lines for line in (heading, *lines)]


def _certificate_lines(certificates: Sequence[ClientCertificate]) -> list[str]:
    return [f"  {each.name} {each.serial}" for each in certificates]


async def _continue(
    options: argparse.Namespace, output: Output, officer: Officer, _known: KnownCluster, environment: Environment
) -> RotationProgress:
    progress = await continue_rotation(officer, environment=environment, progress=partial(_say, output))
    settled = (*options.keep_keys, *options.discard_keys)
    for node in settled:
        await settle_set_aside_keys(officer, node, keep=node in options.keep_keys)
    return replace(progress, set_aside=await read_set_aside(officer, officer.members)) if settled else progress


def _report(
    output: Output,
    session: OfficerSession,
    progress: RotationProgress,
    value: Mapping[str, object],
    lines: list[str],
    *,
    exposed_to: Sequence[str] = (),
) -> int:
    chain = session.tenant.chain
    valid = session.run(
        lambda officer, _, environment: valid_certificates(officer, now_s=environment.clock.wall() // SECOND)
    )
    expiring = {
        each: effective_expiry_s(each.der, chain)
        for each in valid
        if (issuer := chain.issuer_of(each.der)) is not None and issuer < chain.generation
    }
    headline = f"rotation {chain.generation} is complete" if progress.is_complete else "the rotation isn't complete"
    if exposed_to:
        headline = (
            f"rotation {chain.generation} has ended, but {', '.join(exposed_to)} may have got the new masking keys "
            "before being removed: rotate again, unless you have destroyed the disk and token"
        )
    lines = [
        headline,
        *lines,
        *(f"{node} lacks the new keys ({reason})" for node, reason in progress.waiting.items()),
        *(["once it serves, run `keycluster hsm rotate --resume`; or remove it"] if progress.waiting else []),
        *_set_aside_lines(progress),
        *([f"replace and revoke these certificates by {when(min(expiring.values()))}:"] if expiring else []),
        *_certificate_lines(list(expiring)),
        EXPOSED_TEXT,
    ]
    renewals = [{"Name": each.name, "Serial": each.serial, "RenewBy": time} for each, time in expiring.items()]
    value = {"Generation": chain.generation, **value, "Renew": renewals, "Missing": list(progress.waiting)}
    set_aside = _set_aside_json(progress.set_aside)
    value |= {
        "SetAside": set_aside,
        "ExposedTo": list(exposed_to),
        "IsNextInterrupted": session.tenant.proposed is not None,
    }
    output.result(value, lines=[printable(line) for line in lines])
    return NOT_REACHED if progress.waiting or set_aside or exposed_to else 0


def _set_aside_json(states: Mapping[NodeId, RotationState]) -> list[dict[str, object]]:
    return [{"Node": node, "Count": each.set_aside, "Keys": [*each.set_aside_listed]} for node, each in states.items()]


def _set_aside_lines(progress: RotationProgress) -> Iterator[str]:
    for node, state in progress.set_aside.items():
        yield f"{node} has set aside {state.set_aside:,} updates from its absence, which the retired CA may have made:"
        yield from (f"  {each}" for each in state.set_aside_listed)
        yield f"repeat the undone ones that were yours, and resume with --keep-keys {node} or --discard-keys {node}"


def _say(output: Output, text: str) -> None:
    if not output.json:
        print(printable(text), file=sys.stderr, flush=True)
