"""`theft accept`: records that items stay as they are."""

import argparse
from collections import Counter

from keycluster import KeyClient
from keycluster.cli.common.connection import with_client
from keycluster.cli.common.output import CommandFailed, Output
from keycluster.cli.region.thefts.selection import declared_theft
from keycluster.cluster.wire.admin import TheftItemStatus
from keycluster.reports.impacts.accounts import counted
from keycluster.reports.theft_items import theft_items


def accept(options: argparse.Namespace, output: Output) -> None:
    kinds, subjects = tuple(dict.fromkeys(options.kinds)), set(options.subjects or ())

    async def act(client: KeyClient) -> Counter[str]:
        await declared_theft(client)
        items = await theft_items(client, *kinds)
        if unknown := sorted(subjects - {name for item in items for name in (item.subject, item.account)}):
            message = f"nothing was accepted: no item of these kinds has the subject or account {', '.join(unknown)}"
            raise CommandFailed(message, hint="`keycluster theft status --kind KIND` lists them")
        await client.accept_theft_items(kinds=kinds, subjects=sorted(subjects) or None)
        chosen = (item for item in items if not subjects or not subjects.isdisjoint((item.subject, item.account)))
        return Counter(item.kind for item in chosen if item.status == TheftItemStatus.OPEN)

    counts = with_client(options, act)
    lines = [f"{kind}: accepted {counted(counts[kind], 'item')}" for kind in kinds]
    output.result({"Accepted": {kind: counts[kind] for kind in kinds}}, lines=lines)
