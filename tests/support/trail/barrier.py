"""Waits until a region's audit trail is delivered.

    wait_for_trail(region.endpoints_file)      # Real processes. It blocks, also in a Trio test.
    await until_trail_delivered(region)        # A `RegionInProcess`.

Afterwards the store has the record of each call that a running node had answered before, and each running node's list
of nodes names exactly the region's members. Later calls don't prolong the wait: each node delivers once.

These can come later, so a test that needs one waits for it by name:

| what | when |
| --- | --- |
| the record of a write that no running node answered, such as the region's own | after `STAND_IN_AFTER_S` |
| counts of throttled and unauthenticated calls | each minute |
| digests, summaries, and a search's `complete_until` | in the background |
"""

import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import trio

from keycluster import SyncKeyClient
from keycluster.client.endpoints import split_address
from keycluster.cluster.environment import Bucket
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.members import MemberState, load_members
from keycluster.cluster.wire.errors import KeyclusterError
from keycluster.node.kms.audit.node_lists import NODE_LISTS, decode_node_list
from keycluster.node.kms.audit.stores import OBJECTS_FOLDER
from tests.support.waiting import wait_for

SECONDS_MAX = 90
POLL_S = 0.05
CALL_S_MAX = 10
"""Longer than the 5 s after which a node answers that it is still delivering."""


def wait_for_trail(operator: SyncKeyClient | Path, *, region: str | None = None, seconds_max=SECONDS_MAX) -> None:
    """Takes an operator's client or endpoints file. `region` selects one of the file's regions."""
    if isinstance(operator, Path):
        # The client's own `with` would connect at once, and fail if no node serves yet.
        with closing(SyncKeyClient.from_endpoints(operator, region=region)) as client:
            wait_for_trail(client, seconds_max=seconds_max)
        return

    delivered: set[str] = set()
    directories: dict[str, str | None] = {}  # None stands for a bucket, which has no lists.
    missing: list[str] = []

    def undelivered() -> Iterator[str]:
        name = operator.node_status(timeout=CALL_S_MAX).region
        members = {node.node_id: node.native_address for node in operator.list_nodes(timeout=CALL_S_MAX).nodes}
        connected = {one.node for one in operator.statistics() if one.is_connected}
        for node in (node for node, address in members.items() if node in connected or _is_listening(address)):
            if node not in delivered:
                try:
                    spool = operator.at(node).deliver_audit_records(timeout=CALL_S_MAX)
                except (KeyclusterError, ValueError) as error:  # The client may not have discovered the node yet.
                    yield f"{node} can't be asked to deliver: {error}"
                    continue
                directories[node] = spool.directory
                if spool.is_delivered:
                    delivered.add(node)
                else:
                    yield _undelivered_records(node, spool.records, spool.trouble)
            if (directory := directories[node]) is not None:
                yield from _list_problems(Path(directory), name, node, set(members))

    def is_delivered() -> bool:
        try:
            missing[:] = undelivered()
        except KeyclusterError as error:
            missing[:] = [f"the region doesn't list its nodes: {error}"]
        return not missing

    wait_for(is_delivered, seconds_max=seconds_max, explain=lambda: _message(missing, seconds_max))


async def until_trail_delivered(region, *, own_writes: bool = False, seconds_max=SECONDS_MAX) -> None:
    """`own_writes` includes the writes that no running node answered, which can take `STAND_IN_AFTER_S` longer."""
    missing: list[str] = []
    with trio.move_on_after(seconds_max):
        journaled = _journal(region) if own_writes else set()
        while journaled := journaled & _journal(region):
            missing = [f"{len(journaled)} writes have no record yet"]
            await trio.sleep(POLL_S)
        for name, running in list(region.running.items()):
            delivery = running.node.duties.delivery
            missing = [f"{name} is still delivering"]
            while not await delivery.flush():
                missing = [_undelivered_records(name, await delivery.count_records(), delivery.failure)]
                await trio.sleep(POLL_S)
        while missing := list(_list_problems_in_process(region)):  # noqa: ASYNC110  # No event signals a new list.
            await trio.sleep(POLL_S)
        return
    raise AssertionError(_message(missing, seconds_max))


def _is_listening(address: str) -> bool:
    """A node that hangs still listens, and so holds the wait back. A node counts this as a failed handshake."""
    try:
        socket.create_connection(split_address(address), timeout=CALL_S_MAX).close()
    except OSError as error:
        return not isinstance(error, ConnectionRefusedError)
    return True


def _views(region):
    return [running.node.member.consensus.view for running in region.running.values()]


def _journal(region) -> set[bytes]:
    """A write leaves the journal once its record is in some node's spool."""
    return {event for view in _views(region) for event, _ in view.scan(Table.CHANGES, limit=1_000_000)}


def _list_problems_in_process(region) -> Iterator[str]:
    newest = max(_views(region), key=lambda view: view.applied_index)
    members = {one.node for one in load_members(newest) if one.state in (MemberState.ACTIVE, MemberState.REMOVING)}
    for name in members & region.running.keys():
        config = region.config(name)
        if not isinstance(store := config.audit.objects, Bucket):
            yield from _list_problems(store or config.data / OBJECTS_FOLDER, region.name, name, members)


def _list_problems(directory: Path, region: str, node: str, members: set[str]) -> Iterator[str]:
    try:
        listed = decode_node_list((directory / NODE_LISTS / f"{region}_{node}.json").read_bytes())
    except OSError as error:
        yield f"{node}'s list of nodes can't be read: {error}"
        return
    if (named := {name for name, entry in listed.items() if entry.removed is None}) != members:
        yield f"{node}'s list of nodes has {sorted(named)}, but the members are {sorted(members)}"


def _undelivered_records(node: str, records: int, trouble: str | None) -> str:
    return f"{node} has {records} undelivered records: {trouble or 'its delivery is slow'}"


def _message(missing: list[str], seconds: float) -> str:
    return f"the audit trail isn't delivered after {seconds} s: {'; '.join(missing)}"
