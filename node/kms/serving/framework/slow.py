"""Lets a handler offload computations that would block the event loop (security.md, 12).

A handler can't wait. When it needs a slow result, one of the functions here raises `NotComputedYet`. The dispatcher
runs the work in a pool (`node/kms/serving/api/slow_work.py`), and then runs the handler again from the start, which now
gets the result. Only a cryptographic primitive or work on policies leaves the loop, and the lease, permissions and key
state are checked both before and after it.
"""

from collections.abc import Awaitable, Callable, Hashable, Iterable
from enum import Enum
from typing import Any, cast

from keycluster.cluster.authorisation.stored_policies import NotCompiledYet
from keycluster.cluster.crypto.key_pairs import PrivateKey
from keycluster.cluster.environment import Helpers
from keycluster.cluster.key_specs import Family, KeySpec
from keycluster.cluster.rerun import RerunHandler
from keycluster.node.kms.serving.caches.cached_key import CachedKey
from keycluster.node.kms.serving.framework.invocation import Invocation


class Cost(Enum):
    """The order of magnitude of a job's duration. Each cost has its own threads, so slow jobs don't delay fast ones."""

    MILLISECONDS = "milliseconds"
    SECONDS = "seconds"
    AUDIT_TRAIL = "audit trail"
    """Waits up to a second for a helper process that reads the trail."""
    HSM_HEALTH = "HSM health"
    """Waits up to a second for the members of an HSM cluster."""
    POLICIES = "policies"
    """Compiles the policies of a caller or a key, which holds the GIL."""
    ANALYSIS = "analysis"
    """Compiles further policies, or evaluates many. Its queue is short, because waiting requests hold their inputs."""
    OWN_PERMISSIONS = "own permissions"
    """Evaluates the caller's own policies. That needs no permission, so it must not fill the queue of `ANALYSIS`."""


class NotComputedYet(RerunHandler):
    """Asks the dispatcher to run `work`, store its result as `Invocation.computed[name]`, and rerun the handler."""

    def __init__(self, name: Hashable, cost: Cost, work: Callable[[Helpers], Awaitable[Any]]) -> None:
        super().__init__()
        self.name = name
        self.cost = cost
        self.work = work


class SliceDone(RerunHandler):
    """Asks the dispatcher to let the event loop turn, and then to rerun the handler.

    A long read raises this after each slice of its work, and keeps its progress in `Invocation.computed`. The state may
    change between two slices.
    """


def result_of[T](call: Invocation, name: Hashable, cost: Cost, work: Callable[[Helpers], Awaitable[T]]) -> T:
    """Returns the result of `work` if an earlier run of the handler requested it, and otherwise raises
    `NotComputedYet`.

    `name` is the result's cache key. It must include everything that the result depends on, besides the request. `work`
    must not read the state.
    """
    if call.computed is None or name not in call.computed:
        raise NotComputedYet(name, cost, work)
    return cast(T, call.computed[name])


def in_thread[T](call: Invocation, name: Hashable, cost: Cost, work: Callable[[], T]) -> T:
    return result_of(call, name, cost, lambda helpers: helpers.compute(work))


def load_then_analyse[T](call: Invocation, load: Callable[[], Callable[[], T]], cost: Cost = Cost.ANALYSIS) -> T:
    """Runs `load` on the event loop, and the job that it returns in a thread. A request can have one such analysis.

    The result describes the state that `load` saw. The job must neither read the state nor raise KmsError.
    """
    if call.computed is not None and load_then_analyse in call.computed:
        return cast(T, call.computed[load_then_analyse])
    return in_thread(call, load_then_analyse, cost, load())


def authorised_once[T](call: Invocation, resource: object, authorise: Callable[[], T]) -> T:
    """Returns the result of `authorise`. A rerun calls it only if `resource` or the caller's policies have changed.

    So a handler that runs many times pays for its decisions once. Conditions on the time aren't tested again.
    """
    kept = {} if call.computed is None else call.computed
    inputs, before = (call.node.authoriser.permissions_version(call.caller), resource), call.clearances
    if authorised_once not in kept or kept[authorised_once][0] != inputs:
        kept[authorised_once] = inputs, authorise(), call.clearances - before
    _, result, clearances = kept[authorised_once]
    call.clearances = before + clearances
    return cast(T, result)


def compile_together(loads: Iterable[Callable[[], object]]) -> None:
    """Calls each function, and raises one NotCompiledYet for all that raise it, which saves reruns."""
    works = []
    for load in loads:
        try:
            load()
        except NotCompiledYet as needed:
            works.append(needed.work)
    if works:
        raise NotCompiledYet(lambda: [work() for work in works])


def compilation(needed: NotCompiledYet, *, is_first: bool) -> NotComputedYet:
    """Returns the job that compiles policies. They stay in memory as long as its result does."""
    work = needed.work
    return NotComputedYet(work, Cost.POLICIES if is_first else Cost.ANALYSIS, lambda helpers: helpers.compute(work))


def with_key[T](call: Invocation, key: CachedKey, work: Callable[[], T]) -> T:
    """Runs an operation with a key pair, in a thread if it is slow or other work waits.

    Call it at most once per run of a handler. If the request's alias has been moved to another key in the meantime, the
    work is repeated.
    """
    is_first_run = call.computed is None  # A later one may have the thread's result.
    if key.spec.is_quick or (key.spec.is_brief and is_first_run and call.node.claim_idle_loop()):
        return work()
    return in_thread(call, key.arn, Cost.MILLISECONDS, work)


def new_key_pair(call: Invocation, spec: KeySpec) -> tuple[PrivateKey, bytes]:
    """Generates a key pair in a thread, at most one per request. Returns the private key and the DER public key."""
    entropy = call.node.entropy

    def make() -> tuple[PrivateKey, bytes]:
        private = PrivateKey(spec, entropy.new_private_key(spec))
        return private, private.public_der()

    return in_thread(call, spec.name, Cost.SECONDS if spec.family is Family.RSA else Cost.MILLISECONDS, make)
