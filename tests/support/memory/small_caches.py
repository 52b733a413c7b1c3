"""Shrinks the product's caches in this process, so that a few calls fill them. Any further growth is a leak.

A new cache fails the leak tests until its limit is listed here. One from `lru_cache` needs no entry.
"""

import functools
import sys
from importlib.machinery import PathFinder
from operator import attrgetter

ENTRIES = 4
CANCELLED_TIMERS = {
    "asyncio.base_events": {"_MIN_SCHEDULED_TIMER_HANDLES": ENTRIES},
    "trio._core._run": {"DEADLINE_HEAP_MIN_PRUNE_THRESHOLD": ENTRIES},
}
"""The event loops keep this many cancelled timers before they prune them."""
LIMITS = {
    **CANCELLED_TIMERS,
    "cluster.authorisation.stored_policies": {"CACHE._bytes_max": 64 << 10},
    "cluster.store.database": {"CACHE_KIB": 32},
    "cluster.store.log": {"TAIL_BYTES_MAX": 256},
    "cluster.store.state": {"DIGESTS_KEPT": ENTRIES},
    "h2.connection": {"H2Connection.MAX_CLOSED_STREAMS": ENTRIES},
    "node.kms.audit.spool_limit": {"FORECAST_FROM_S": 8.0},
    "node.kms.serving.api.sigv4": {"SIGNING_KEYS_MAX": ENTRIES, "FORMS_MAX": ENTRIES},
    "node.kms.upkeep.consensus.raft_driver": {"DEFAULT_RETENTION.kept": 16, "DEFAULT_RETENTION.slack": ENTRIES},
    "node.kms.daemon": {"default_cache_bytes": lambda _: 80 << 10},
    "node.hsm.token.software": {"CACHED_KEYS_MAX": ENTRIES},
    "node.hsm.token.software_applications": {"CACHED_KEYS_MAX": ENTRIES},
    "node.kms.serving.caches.grant_cache": {"ANSWER_BYTES_MAX": 4 << 10},
    "node.kms.serving.framework.authoriser": {
        "VERDICT_BYTES_MAX": 8 << 10,
        "PRINCIPALS_MAX": ENTRIES,
        "SESSIONS_MAX": ENTRIES,
        "CALLERS_MAX": ENTRIES,
        "ACTIVE_MAX": ENTRIES,
    },
    "node.kms.serving.framework.node_context": {"UNREVOKED_MAX": ENTRIES},
    "node.kms.serving.rates.busiest": {"BUSIEST_SECONDS": 10},
    "node.common.system.tls_contexts": {"CERTIFICATE_SESSIONS_MAX": ENTRIES},
}


class _ShrinkingFinder:
    """Sets a module's limits as soon as it is imported, before another module can copy them."""

    @staticmethod
    def find_spec(name, path, target=None):
        limits = LIMITS.get(name.removeprefix("keycluster."))
        if limits is None:
            return None
        spec = PathFinder.find_spec(name, path, target)
        execute = spec.loader.exec_module

        def execute_and_shrink(module):
            execute(module)
            for limit, value in limits.items():
                attrgetter(limit)(module)  # Fails if the limit was renamed.
                owner, _, field = limit.rpartition(".")
                holder = getattr(module, owner) if owner else module
                # `setattr` refuses a frozen dataclass, and `object.__setattr__` a class.
                (setattr if isinstance(holder, type) else object.__setattr__)(holder, field, value)

        spec.loader.exec_module = execute_and_shrink
        return spec


def install() -> None:
    lru_cache = functools.lru_cache

    def small_lru_cache(maxsize=128, typed=False):
        # An unbounded cache stays unbounded.
        if callable(maxsize):
            return lru_cache(ENTRIES, typed)(maxsize)
        return lru_cache(maxsize and min(maxsize, ENTRIES), typed)

    functools.lru_cache = small_lru_cache
    sys.meta_path.insert(0, _ShrinkingFinder)
