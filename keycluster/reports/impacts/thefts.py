"""Describes the destructive steps of the recovery from a theft."""

from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime

from keycluster.cluster.wire.admin import AccessKeyEntry, TheftItem, TheftItemStatus
from keycluster.reports.command_lines import command
from keycluster.reports.impacts import NO_CHANGE, PERMANENT, Impact
from keycluster.reports.impacts.accounts import counted
from keycluster.reports.last_use import RECENT_DAYS, LastUse
from keycluster.reports.theft_items import open_subjects, recently_used_keys


def lock_out(keys: Sequence[AccessKeyEntry] | None) -> Impact:
    """`keys` are the region's active access keys, or None if they weren't listed."""
    impact = Impact(
        target="all sessions and access keys, in all accounts",
        effect="No node accepts them any more. Programs and people that log in with a certificate, an identity token "
        "or `keycluster login` get new sessions by themselves.",
        undo=f"{PERMANENT} `keycluster theft replace-roots` gives the accounts new access keys.",
        risks=("Every program with a permanent access key stops until it gets a new one.",),
        is_lockout=True,
    )
    if keys is None:
        return impact
    operators = [key for key in keys if key.operator]
    roots = [key for key in keys if not key.operator and (key.principal or ":root").endswith(":root")]
    users = [key for key in keys if not (key.principal or ":root").endswith(":root")]
    in_use = sum(LastUse("", key.last_used).is_recent for key in users)
    lines = (
        *(f"{key.access_key_id}  root of account {key.account}" for key in roots),
        *(f"{key.access_key_id}  {key.principal}, {_last_use(key.last_used)}" for key in users),
        *(
            f"{key.access_key_id}  operator with the scope {key.scope} ({key.name or 'no name'}), "
            f"{_last_use(key.last_used)}"
            for key in operators
        ),
    )
    risks = (
        *impact.risks,
        f"It ends {counted(len(operators), 'access key')} of operators, including any in a safe or in a backup job.",
        f"It ends {counted(len(roots), 'access key')} of roots and {len(users):,} of users. Of the users' keys, "
        f"{in_use:,} made a call within the last {RECENT_DAYS} days.",
        "SDKs that cache a session, such as boto3, fail until their next refresh or a restart.",
    )
    return replace(impact, changes=lines, risks=risks, details={"AccessKeys": keys})


def finish_lock_out(items: Sequence[TheftItem]) -> Impact:
    return Impact(
        target=counted(len(items), "exposed access key"),
        effect="The lock-out has stopped them already, so they are only deactivated. Newer credentials keep working, "
        "unless you add --again.",
        undo=PERMANENT if items else NO_CHANGE,
    )


def disable_material(
    items: Sequence[TheftItem], accounts: Sequence[str] | None, *, includes_recently_used: bool
) -> Impact:
    recent = set(recently_used_keys(items))
    skipped = set() if includes_recently_used else recent
    chosen = [item for item in items if item.status == TheftItemStatus.OPEN and item.subject not in skipped]
    risks = ["Last use doesn't reveal data at rest. Re-encrypt that first, or it can't be read until the undo."]
    if recent:
        fate = "That is disabled too." if includes_recently_used else "Such keys are skipped."
        risks.append(f"{counted(len(recent), 'key')} used exposed material lately, or may have. {fate}")
    if regions := sorted({region for item in chosen for region in item.replica_regions}):
        risks.append(f"Replicas keep decrypting until their material is disabled there too: {', '.join(regions)}.")
    return Impact(
        target=f"exposed material of {counted(len(open_subjects(chosen)), 'key')} in "
        f"{counted(len({item.account for item in chosen}), 'account')}",
        effect="Decrypt and ReEncrypt fail for its ciphertexts, whether forged or genuine. Nothing is destroyed.",
        changes=tuple(
            f"{'skipped: ' * (item.subject in skipped)}key {item.subject} of account {item.account}, "
            f"{_last_use(item.last_used)}"
            for item in items
            if item.status == TheftItemStatus.OPEN and item.is_recently_used
        ),
        undo="Enable the material again. Each owner can too, with `keycluster key enable-material`.",
        undo_command=command("theft enable-material", account=accounts),
        risks=tuple(risks),
        details={"Materials": chosen, "SkippedKeys": sorted(skipped)},
    )


def _last_use(moment: float | None) -> str:
    return "no use recorded" if moment is None else f"last use {datetime.fromtimestamp(moment, UTC):%Y-%m-%d %H:%M} UTC"
