"""How a handler has something computed that would hold up the event loop (security.md, 12).

A handler can't wait. Where it needs a slow result it raises `NotComputedYet`, through one of the functions here.
Dispatch has the work done (`node/api/slow_work.py`), and runs the handler again from its start. This time it gets the
result. So only the primitive leaves the loop, and lease, rights and key state are checked both before and after it.
"""

from collections.abc import Awaitable, Callable, Hashable
from enum import Enum
from typing import Any, TypeVar, cast

from keycluster.cluster.crypto.key_pairs import PrivateKey
from keycluster.cluster.environment import Helpers
from keycluster.cluster.key_specs import Family, KeySpec
from keycluster.node.operations.caches.cached_key import CachedKey
from keycluster.node.operations.framework.invocation import Invocation

T = TypeVar("T")


class Cost(Enum):
    """Each has threads of its own, so that no signature waits behind the search for a prime."""

    MILLISECONDS = "milliseconds"
    SECONDS = "seconds"


class NotComputedYet(Exception):
    """The handler is to run again, with the result of `work` under `name` in `Invocation.computed`."""

    def __init__(self, name: Hashable, cost: Cost, work: Callable[[Helpers], Awaitable[Any]]) -> None:
        super().__init__()
        self.name = name
        self.cost = cost
        self.work = work


def result_of(call: Invocation, name: Hashable, cost: Cost, work: Callable[[Helpers], Awaitable[T]]) -> T:
    """`name` must have all that the result depends on, besides the request. `work` must not read the state."""
    if call.computed is None or name not in call.computed:
        raise NotComputedYet(name, cost, work)
    return cast(T, call.computed[name])


def in_thread(call: Invocation, name: Hashable, cost: Cost, work: Callable[[], T]) -> T:
    return result_of(call, name, cost, lambda helpers: helpers.compute(work))


def with_key(call: Invocation, key: CachedKey, work: Callable[[], T]) -> T:
    """The request's one use of a key pair. If an alias has moved meanwhile, the work is done anew."""
    return work() if key.spec.is_quick else in_thread(call, key.arn, Cost.MILLISECONDS, work)


def new_key_pair(call: Invocation, spec: KeySpec) -> tuple[PrivateKey, bytes]:
    """The request's one new private key, and its public key."""
    entropy = call.node.entropy

    def make() -> tuple[PrivateKey, bytes]:
        private = PrivateKey(spec, entropy.new_private_key(spec))
        return private, private.public_der()

    return in_thread(call, spec.name, Cost.SECONDS if spec.family is Family.RSA else Cost.MILLISECONDS, make)
