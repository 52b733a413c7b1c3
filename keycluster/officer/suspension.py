"""Checks whether a removed HSM node has keys that the rest of the cluster lacks.

A node that is unreachable when it is removed keeps its keys, and is called *suspended*. It erases them only once every
key has a copy elsewhere, or if the officer forces the erasure (design.md, rule H4).
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Final

import trio
from msgspec.structs import replace

from keycluster.cluster.wire.hsm import Done
from keycluster.cluster.wire.hsm_facts import Fact, RestrictionFact
from keycluster.cluster.wire.hsm_rotation import SET_ASIDE_LISTED_MAX, KeepSuspendedKeys, ReadRotation, RotationState
from keycluster.node.common.hsm_protocol.facts import content_of, is_restriction, without_session_keys
from keycluster.node.common.hsm_protocol.link_client import HsmLink, HsmMember
from keycluster.node.hsm.state.set_aside import describe_key, describe_update, is_new_key
from keycluster.officer.member_records import MemberRecords, summary

FETCH_S_MAX: Final = 600.0


async def compare_suspended(
    connect: Callable[[HsmMember], AbstractAsyncContextManager[HsmLink]],
    suspended: HsmMember,
    survivors: Sequence[HsmMember],
    *,
    keeps_keys: bool,
    report: Callable[[str], None],
) -> str:
    """Reports the keys and updates that a removed member has and the remaining members lack.

    Returns "" if the removed member (`suspended`) can safely erase its keys, and otherwise the reason why not.

    With `keeps_keys`, the remaining members (`survivors`) first copy the missing keys. Raises `LinkLost`, `HsmRefusal`
    or `ApprovalFailed`.
    """
    source = MemberRecords()
    async with connect(suspended) as link:
        await source.read(link)
        set_aside = (await link.ask(ReadRotation(), RotationState)).set_aside_listed
    source = MemberRecords(without_session_keys(source.facts.values()))
    for survivor in survivors:
        replica = MemberRecords()
        async with connect(survivor) as link:
            await replica.read(link)
            if keeps_keys and _lacking_keys(source, replica):
                await link.ask(KeepSuspendedKeys(suspended.node), Done, deadline=trio.current_time() + FETCH_S_MAX)
                await replica.read(link)
        listed = describe_lacking(source, replica)
        for text in listed[:SET_ASIDE_LISTED_MAX]:
            report(f"{survivor.node} lacks {text}")
        if unlisted := listed[SET_ASIDE_LISTED_MAX:]:
            report(f"{survivor.node} lacks {len(unlisted):,} more")
        if keys := _lacking_keys(source, replica):
            return (
                f"it has keys that {survivor.node} lacks ({summary(keys)}). Give --keep-keys to copy them to the "
                "cluster, or --force to destroy them"
            )
    for text in set_aside:
        report(f"{suspended.node} has set aside: {text}")
    return "it has set aside updates that no other member has. Give --force to destroy them" if set_aside else ""


def describe_lacking(source: MemberRecords, replica: MemberRecords) -> list[str]:
    """Describes each key, deletion or other update that `source` has and `replica` lacks, for the officer."""
    texts = (
        describe_key(record, source.get) if is_new_key(record, replica.get) else describe_update(_subject(record))
        for record in filter(replica.lacks, source.facts.values())
    )
    return list(dict.fromkeys(filter(None, texts)))


def _subject(record: Fact) -> Fact:
    """Returns `record` under the name that a report should show for it.

    A record that revokes a permission has a hash as its name, which means nothing to a reader. It is returned with the
    kind and name of the affected key or user instead. Other records are returned unchanged.
    """
    if not is_restriction(record):
        return record
    restriction = content_of(record, RestrictionFact)
    return replace(record, kind=restriction.kind, name=restriction.name)


def _lacking_keys(source: MemberRecords, replica: MemberRecords) -> list[Fact]:
    return [record for record in source.facts.values() if replica.lacks(record) and is_new_key(record, replica.get)]
