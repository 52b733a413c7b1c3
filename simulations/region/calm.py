"""Checks availability without faults: all calls succeed quickly, and all nodes serve.

The check uses new clients, as users would start them. A client that was away while all its nodes were replaced knows no
other node.
"""

from collections.abc import Sequence
from typing import Final

import trio

from keycluster.cluster.schema.region.rotation import load_generations
from keycluster.cluster.types import FIRST_GENERATION, MILLISECOND, SECOND
from keycluster.node.kms.serving.api.sigv4 import SKEW_MINUTES_MAX
from keycluster.simulations.checkers.history import Call, History, OutcomeKind
from keycluster.simulations.region.environment.helpers import HELPER_S
from keycluster.simulations.region.region import SimRegion
from keycluster.simulations.region.workload import CALM_CLIENTS, SimWorkload

CHECKER: Final = "success"
CALM_S: Final = 2.0
SERVE_SHARE_MIN: Final = 0.99
"""The minimum share of nodes that serve, over all samples. Leases are renewed long before they expire."""
LOOK_EVERY_S: Final = 0.02
SOON_NS: Final = 300 * MILLISECOND
"""The latency limit. A write takes a few round trips and syncs, and a first call also a login: some tens of
milliseconds in all."""
_SLOW_WORK: Final = ("ImportKeyMaterial", "GetParametersForImport", "CreateKey", "GenerateDataKeyPair")
"""The beginnings of the names of the operations that may need an account's one thread for `Cost.SECONDS`."""
_SECRET_WRITES: Final = ("CreateAccessKey", "iam:CreateAccessKey", "sts:AssumeRole", "sts:GetSessionToken")
"""The workload's writes whose stored responses have a sealed secret."""


async def demand_success(region: SimRegion, work: SimWorkload, history: History) -> None:
    """Runs the check once all faults are healed. Findings go to the region's checks."""
    looks = serving = 0
    with_secrets = {call.request_id for call in history.calls if call.request_id and call.operation in _SECRET_WRITES}

    async def look_at_nodes() -> None:
        nonlocal looks, serving
        while True:
            members = region.rows().keys()
            looks += len(members)
            serving += sum(node.serves for node in region.nodes.values() if node.name in members)
            await trio.sleep(LOOK_EVERY_S)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(look_at_nodes)
        calls = await work.go_on(seconds=CALM_S)
        nursery.cancel_scope.cancel()
    if serving < SERVE_SHARE_MIN * looks:
        region.checks.found(CHECKER, f"all is well, and nodes serve {serving / looks:.0%} of the time")
    known, view = _first_answers(calls), region.view()
    has_retired = view is not None and load_generations(view)[0].number > FIRST_GENERATION
    for call in calls:
        if call.began < known.get(call.client, 0):
            continue  # Its client was still logging in, or learning the region's time.
        is_answered = call.kind in (OutcomeKind.OK, OutcomeKind.REFUSED)
        if has_retired and not is_answered and call.operation in _SECRET_WRITES and call.request_id in with_secrets:
            continue  # A burst of rotations may have retired the domain key of its stored response (`RETIRING_NS`).
        if is_answered and (call.returned_ns or 0) - call.invoked_ns <= SOON_NS + queued_ns_max(call, calls):
            continue
        if not (CALM_CLIENTS.get(call.client) and _times_differ(region)):
            trouble = "takes long" if is_answered else "fails"
            region.checks.found(CHECKER, f"all is well, and this call {trouble}: {call.describe()}")


def queued_ns_max(call: Call, calls: Sequence[Call]) -> int:
    """Returns how long a call may wait for earlier imports at its node, each of which may need a helper process.

    An account's slow work takes turns (`slow_work.py`), so two imports of key pairs at once exceed `SOON_NS`.
    """
    if not call.operation.startswith(_SLOW_WORK):
        return 0
    imports = (other for other in calls if other.operation == "ImportKeyMaterial" and other.node == call.node)
    return sum(other.began < call.began < other.ended for other in imports) * round(HELPER_S * SECOND)


def _times_differ(region: SimRegion) -> bool:
    """Whether the nodes' cluster times differ by more than the allowed signature skew, so that an AWS API client must
    keep correcting its clock.

    This happens after all clocks were ahead, because each node's time stays at the latest value that it has seen.
    """
    running = [node.running for node in region.nodes.values() if node.running is not None]
    times = [time for node in running if (time := node.member.consensus.cluster_time()) is not None]
    return bool(times) and max(times) - min(times) > SKEW_MINUTES_MAX * 60 * SECOND


def _first_answers(calls: Sequence[Call]) -> dict[str, int]:
    """Returns the event at which each client got its first response."""
    first: dict[str, int] = {}
    for call in calls:
        if call.kind in (OutcomeKind.OK, OutcomeKind.REFUSED):
            first[call.client] = min(call.ended, first.get(call.client, call.ended))
    return first
