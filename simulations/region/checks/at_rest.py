"""Checks for resource leaks: once all clients are gone, a node must hold nothing on their behalf."""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import asdict
from typing import Final

import trio

from keycluster.cluster.environment import LookupLimits
from keycluster.node.kms.audit.delivery import FILES_AT_ONCE
from keycluster.node.kms.processes.supervised import ServerState
from keycluster.simulations.region.environment.process import process_of
from keycluster.simulations.region.node import SimNode

CHECKER: Final = "at-rest"

REST_S_MAX: Final = 10.0
"""The time limit for cleanup. Dead connections may have to be detected first."""
LOOK_AGAIN_S: Final = 0.25

ONE_A_PEER: Final = ("Peers._keep_dialling", "Peers._watch_for_end", "SimNetwork._connection")
"""Tasks that an idle node runs once per other member."""
ONE_AN_HSM: Final = ("MemberLink.run", "HsmLink.read", "PeerConnections._keep")
"""Tasks that a node runs once per HSM while a custom key store is connected."""
ONE_A_SERVER: Final = ("ServerPool._keep", "link.Link.run", "SimChildren._live", "Process._kill_when_cancelled")
"""Tasks that a node runs once per request server in another process."""
ONE_A_REPORT: Final = "TrailLookup._run_reports"
ONE_AN_ACTOR: Final = "Supervisor._supervise"
DELIVERING: Final = (".<locals>.upload_some", ".<locals>.deliver_some", ".<locals>.give_up_when_behind")
"""Tasks that pack and store audit files concurrently. A hanging object store keeps them alive for longer than
`REST_S_MAX`."""


async def demand_rest(nodes: Collection[SimNode], found: Callable[[str, str], None], *, hsms: int = 0) -> None:
    """Waits until the nodes are idle after all clients have exited, and reports leaks to `found`. `hsms` is the number
    of running HSM nodes."""
    left: dict[str, dict[str, int]] = {}
    with trio.move_on_after(REST_S_MAX):
        while left := _left(nodes, hsms):  # noqa: ASYNC110  # No event signals this, so poll.
            await trio.sleep(LOOK_AGAIN_S)
    for where, what in left.items():
        found(CHECKER, f"all clients are gone, and {where} still has {', '.join(f'{n} {w}' for w, n in what.items())}")


def _left(nodes: Collection[SimNode], hsms: int) -> dict[str, dict[str, int]]:
    processes = sum(node.config.processes or 1 for node in nodes)
    return {**{node.name: what for node in nodes if (what := held(node))}, **tasks_left(processes, hsms)}


def held(node: SimNode) -> dict[str, int]:
    """Returns the non-zero counts of the resources that the node holds."""
    running = node.running
    if running is None:
        return {}
    counts = Counter({f"commands: {name}": n for name, n in asdict(running.member.consensus.statistics()).items()})
    others = [] if running.pool is None else running.pool.servers
    counts["request servers that aren't ready"] = sum(other.state is not ServerState.READY for other in others)
    for server in node.servers:
        counts["work that waits for its turn"] += server.dispatch.scheduler.waiting
        counts["joins"] += server.native.joins.count
        for api, of in (("native", server.native), ("AWS", server.aws)):
            counts[f"connections to the {api} API"] += of.connections.count
            counts[f"accounts' connections to the {api} API"] += of.connections.recognised
            counts[f"requests to the {api} API"] += of.in_flight.count
            counts[f"buffered bytes at the {api} API"] += of.buffer_budget.count
            counts[f"other processes' part of the {api} API's quotas"] += sum(
                quota.elsewhere for quota in (of.connections._quota, of.in_flight, of.buffer_budget.known)
            )
    return {name: count for name, count in counts.items() if count}


def tasks_left(processes: int, hsms: int) -> dict[str, dict[str, int]]:
    """Returns the tasks that an idle node wouldn't have, by process. `processes` is the total over all KMS nodes."""
    found: dict[str, Counter[str]] = {}
    for task in _all_tasks():
        process = process_of(task)
        if process is not None:
            found.setdefault(process.name, Counter())[task.name] += 1
    return {process: left for process, tasks in found.items() if (left := _beyond_idle(tasks, processes, hsms))}


def _beyond_idle(tasks: Mapping[str, int], processes: int, hsms: int) -> dict[str, int]:
    peers = min((tasks.get(name, 0) for name in tasks if name.endswith(ONE_A_PEER[0])), default=0)
    if any(name.endswith(ONE_AN_HSM[-1]) for name in tasks):  # An HSM node, which all others connect to.
        peers = processes + hsms
    servers = sum(count for name, count in tasks.items() if name.endswith(ONE_A_SERVER[0]))
    left = {}
    for name, count in tasks.items():
        usual = count if name.endswith(ONE_AN_ACTOR) else peers if name.endswith(ONE_A_PEER) else 1
        if name.endswith(ONE_AN_HSM):
            usual = hsms
        if name.endswith(ONE_A_SERVER):
            usual = max(1, servers)
        if name.endswith(ONE_A_REPORT):
            usual = LookupLimits().reports
        if name.endswith(DELIVERING):
            usual = FILES_AT_ONCE * (1 + servers)
        if count > usual:
            left[name] = count - usual
    return left


def _all_tasks() -> Iterator[trio.lowlevel.Task]:
    root = trio.lowlevel.current_root_task()
    waiting = [] if root is None else [root]
    while waiting:
        task = waiting.pop()
        yield task
        for nursery in task.child_nurseries:
            waiting.extend(nursery.child_tasks)
