"""Stored policies: the limits on storing them, and a cache of their compiled forms.

The cache is shared by the event loop and the thread that runs `apply`. It is keyed by a policy's text, so no entry is
ever stale, and no decision depends on it. A miss costs at most `READ_STEPS_MAX`, except for a policy that an older
release stored.
"""

from collections.abc import Iterable
from typing import Final

from keycluster.cluster.policies import Document, Policy, PolicyKind, budget, compile_policy, read_policy
from keycluster.cluster.schema.identities import PolicyRecord
from keycluster.cluster.wire.errors import LimitExceededException

CACHE_BYTES_MAX: Final = 32 << 20
PRINCIPAL_READ_STEPS_MAX: Final = 4 * budget.READ_STEPS_MAX
"""The most steps for reading a principal's managed policies, group policies, boundary and session policies together.

That is about 150 policies of 1 kB, or 35 of the largest size. It is checked for each decision, because a new version of
a managed policy affects more principals than one command could check. It is part of the replicated format.
"""
_UNIQUE_ID_BYTES: Final = 300

UniqueIds = tuple[tuple[str, str], ...]
_Source = tuple[str, PolicyKind, UniqueIds, str]


class PolicyCache:
    """A cache of recently used compiled policies, limited to `bytes_max`.

    There are two generations, and the older one is dropped when the newer one is full. That needs no lock: if two
    threads interleave, the worst outcome is that a policy is compiled again.
    """

    def __init__(self, bytes_max: int = CACHE_BYTES_MAX) -> None:
        self._generation_bytes_max = bytes_max // 2
        self._newer: dict[_Source, Policy] = {}
        self._older: dict[_Source, Policy] = {}
        self._newer_bytes = 0

    def compiled(self, text: str, kind: PolicyKind, unique_ids: UniqueIds = (), *, name: str = "default") -> Policy:
        """Returns a stored policy, compiled. `unique_ids` are the principals' ids that are stored with it."""
        source = (text, kind, unique_ids, name)
        policy = self._newer.get(source)
        if policy is None:
            policy = self._older.get(source) or compile_policy(read_policy(text, kind), dict(unique_ids), name=name)
            size = policy.memory_bytes + _UNIQUE_ID_BYTES * len(unique_ids)
            if self._newer_bytes + size > self._generation_bytes_max:
                self._older, self._newer, self._newer_bytes = self._newer, {}, 0
            self._newer[source] = policy
            self._newer_bytes += size
        return policy

    def clear(self) -> None:
        self._older, self._newer, self._newer_bytes = {}, {}, 0


CACHE: Final = PolicyCache()
compiled: Final = CACHE.compiled


def read_new_policy(text: str, kind: PolicyKind, version: int) -> Document:
    """Reads a policy that `apply` is about to store in a region of this version. Raises as `read_policy` does."""
    return read_policy(text, kind, within_budget=version >= budget.SINCE, version=version)


def identity_policies(records: Iterable[PolicyRecord]) -> tuple[Policy, ...]:
    return tuple(compiled(record.document, PolicyKind.IDENTITY, name=record.name) for record in records)


def metered_policies(records: Iterable[PolicyRecord], reading: budget.Meter) -> tuple[Policy, ...]:
    """Compiles identity policies until `reading` raises OverBudget. Cached policies count too, so all nodes agree."""
    policies = []
    for record in records:
        policies.append(compiled(record.document, PolicyKind.IDENTITY, name=record.name))
        reading.spend(policies[-1].read_steps)
    return tuple(policies)


def is_over_budget(*policies: Policy) -> bool:
    """Whether these policies together cost more to parse or evaluate than is allowed (`policies/budget.py`)."""
    steps, read_steps = _totals(policies)
    return steps > budget.POLICY_STEPS_MAX or read_steps > budget.READ_STEPS_MAX


def check_identity_budget(old: Iterable[PolicyRecord], new: Iterable[PolicyRecord], whose: str, version: int) -> None:
    """Raises LimitExceededException if a user's or role's policies would together be over the budget.

    Policies that are over it already may be replaced one by one with cheaper ones.
    """
    if version < budget.SINCE:
        return
    limits = budget.POLICY_STEPS_MAX, budget.READ_STEPS_MAX
    before, after = _totals(identity_policies(old)), _totals(identity_policies(new))
    for work, limit, had, has in zip(("an ordinary request", "reading them"), limits, before, after, strict=True):
        if has > max(limit, had):
            raise LimitExceededException(
                f"The policies of {whose} are too complex together: {work} could take {has:,} steps, and the limit is "
                f"{limit:,}. Use fewer policies, conditions, wildcards or policy variables."
            )


def _totals(policies: tuple[Policy, ...]) -> tuple[int, int]:
    return sum(policy.steps for policy in policies), sum(policy.read_steps for policy in policies)
