"""Stored policies: the limits on storing them, and a cache of their compiled forms.

The cache is shared by the event loop and by threads. It is keyed by a policy's text, so no entry is ever stale, and no
decision depends on it. A miss costs at most `STORED_READ_STEPS_MAX`, except for `apply` before region version 4.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable
from threading import Lock
from typing import Final
from weakref import WeakValueDictionary

from keycluster.cluster import features
from keycluster.cluster.policies import Document, Policy, PolicyKind, compile_policy, read_policy, trust
from keycluster.cluster.policies.budget import (
    EVENT_LOOP_STEPS_MAX,
    POLICY_STEPS_MAX,
    READ_STEPS_MAX,
    UNLIMITED,
    Budget,
    Meter,
)
from keycluster.cluster.policies.compiling import unreadable_policy
from keycluster.cluster.policies.document import check_ordinary_cost
from keycluster.cluster.policies.value_syntax import follows_library
from keycluster.cluster.rerun import RerunHandler
from keycluster.cluster.schema.iam.identities import PolicyRecord
from keycluster.cluster.wire.errors import LimitExceededException, MalformedPolicyDocumentException

CACHE_BYTES_MAX: Final = 32 << 20
PRINCIPAL_READ_STEPS_MAX: Final = 4 * READ_STEPS_MAX
"""The most steps for reading a principal's managed policies, group policies, boundary and session policies together.

That is about 150 policies of 1 kB, or 35 of the largest size. It is checked for each decision, because a new version of
a managed policy affects more principals than one command could check. It is part of the replicated format.
"""
_UNIQUE_ID_BYTES: Final = 300

UniqueIds = tuple[tuple[str, str], ...]
_Source = tuple[str, str, UniqueIds, str, bool, bool]
"""Has the kind as a string, because the garbage collector would track a tuple with an enum member."""


class NotCompiledYet(RerunHandler):
    """Asks a request server to run `work` in a thread, and to repeat the call while it holds on to the result."""

    def __init__(self, work: Callable[[], object]) -> None:
        super().__init__()
        self.work = work


class PolicyCache:
    """A cache of compiled policies, limited to `bytes_max`.

    When it is full, the owner that uses the most memory loses its least recently used policy. So an owner within an
    equal share never loses one to another owner.
    """

    def __init__(self, bytes_max: int = CACHE_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._lock = Lock()
        self.clear()

    def clear(self) -> None:
        with self._lock:
            self._by_owner: dict[str, OrderedDict[_Source, Policy]] = {}
            self._owner_bytes = Counter[str]()
            self._bytes = 0
            self._alive = WeakValueDictionary[_Source, Policy]()
            """Also finds evicted policies that a key or a waiting request still refers to."""

    def compiled(
        self,
        owner: str,
        text: str,
        kind: PolicyKind,
        budget: Budget,
        *,
        unique_ids: UniqueIds = (),
        name: str = "default",
        allowance: Meter | None = None,
    ) -> Policy:
        """Returns a stored policy, compiled. `unique_ids` are the principals' ids that are stored with it.

        `owner` is the account whose share of the cache it uses. A miss is also charged to `allowance`, and raises
        OverBudget if that runs out.
        """
        source = (text, kind.value, unique_ids, name, budget.is_legacy, follows_library(budget.version))
        with self._lock:
            owned = self._by_owner.get(owner)
            if owned is not None and (policy := owned.get(source)) is not None:
                owned.move_to_end(source)
                return policy
            policy = self._alive.get(source)
        if policy is None:
            if allowance is not None and allowance.used + (likely := likely_read_steps(text)) > allowance.limit:
                allowance.spend(likely)
            meter = budget.for_stored_policy() if allowance is None else Meter(allowance.limit - allowance.used)
            try:
                policy = compile_policy(read_policy(text, kind, meter), dict(unique_ids), name=name)
            except LimitExceededException:
                if not meter.is_exhausted:
                    raise
                policy = unreadable_policy(kind, len(text), name)
            if allowance is not None:
                allowance.spend(meter.used)
        with self._lock:
            return self._add(owner, source, self._alive.setdefault(source, policy))

    def _add(self, owner: str, source: _Source, policy: Policy) -> Policy:
        owned = self._by_owner.setdefault(owner, OrderedDict())
        if source not in owned:
            owned[source] = policy
            self._count(owner, _size(source, policy))
        while self._bytes > self._bytes_max:
            ((largest, _),) = self._owner_bytes.most_common(1)
            self._count(largest, -_size(*self._by_owner[largest].popitem(last=False)))
        return policy

    def _count(self, owner: str, size: int) -> None:
        self._bytes += size
        self._owner_bytes[owner] += size
        if not self._by_owner[owner]:
            del self._by_owner[owner], self._owner_bytes[owner]


def likely_read_steps(text: str) -> int:
    """Guesses the cost of reading a policy, to save an attempt that would exhaust its allowance."""
    return 100 * len(text) + 5_000 * (text.count("*") + text.count("?")) + 25_000 * text.count("${")


def is_cheap_to_read(text: str) -> bool:
    """Whether the event loop may read a new policy. The margin allows for a wrong guess."""
    return likely_read_steps(text) <= EVENT_LOOP_STEPS_MAX // 4


def _size(source: _Source, policy: Policy) -> int:
    return policy.memory_bytes + _UNIQUE_ID_BYTES * len(source[2])


CACHE: Final = PolicyCache()
compiled: Final = CACHE.compiled


def read_new_policy(text: str, kind: PolicyKind, version: int) -> Document:
    """Reads a policy that `apply` is about to store in a region of this version. Raises as `read_policy` does."""
    document = read_policy(text, kind, Budget(version).for_new_policy(), version=version)
    if version >= features.STEP_BUDGET.since:
        check_ordinary_cost(document)
    return document


def read_new_trust_policy(text: str, version: int) -> Document:
    """Reads the trust policy of CreateRole or UpdateAssumeRolePolicy. Raises as `read_policy` does."""
    document = read_new_policy(text, PolicyKind.TRUST, version)
    if version >= features.TRUST_POLICY_CHECKS.since and (problem := trust.trust_problem(document)):
        raise MalformedPolicyDocumentException(f"The trust policy is unsafe. {problem}")
    if version >= features.CERTIFICATE_LOGINS.since and (problem := trust.anchor_problem(document)):
        raise MalformedPolicyDocumentException(f"The trust policy is unsafe. {problem}")
    return document


def identity_policies(account: str, records: Iterable[PolicyRecord], budget: Budget) -> tuple[Policy, ...]:
    """Compiles the inline policies of one user, role or group."""
    return tuple(compiled(account, one.document, PolicyKind.IDENTITY, budget, name=one.name) for one in records)


class PrincipalCompiler:
    """Compiles the policies of one principal, within the limits on reading them together."""

    def __init__(self, budget: Budget) -> None:
        self._budget = budget
        self._allowance = Meter(EVENT_LOOP_STEPS_MAX) if budget.is_on_event_loop else None
        self._shared = Meter(PRINCIPAL_READ_STEPS_MAX)
        self._total = Meter(UNLIMITED if budget.is_legacy else PRINCIPAL_READ_STEPS_MAX + READ_STEPS_MAX)
        self.policies: list[Policy] = []
        """All policies compiled so far, including one that exceeded a limit."""

    @property
    def needs_thread(self) -> bool:
        """Whether OverBudget was raised only to keep the event loop free."""
        return self._allowance is not None and self._allowance.is_exhausted

    def compile(self, owner: str, records: Iterable[PolicyRecord], *, are_inline: bool = False) -> tuple[Policy, ...]:
        """Raises OverBudget. Cached policies count too, so all nodes agree."""
        first = len(self.policies)
        for one in records:
            policy = compiled(
                owner, one.document, PolicyKind.IDENTITY, self._budget, name=one.name, allowance=self._allowance
            )
            self.policies.append(policy)
            self._total.spend(policy.read_steps)
            if not are_inline:
                self._shared.spend(policy.read_steps)
        return tuple(self.policies[first:])


def is_over_budget(*policies: Policy) -> bool:
    """Whether these policies together cost more to parse or evaluate than is allowed (`policies/budget.py`)."""
    steps, read_steps = _totals(policies)
    return steps > POLICY_STEPS_MAX or read_steps > READ_STEPS_MAX


def check_identity_budget(
    account: str, old: Iterable[PolicyRecord], new: Iterable[PolicyRecord], whose: str, budget: Budget
) -> None:
    """Raises LimitExceededException if a user's or role's policies would together be over the budget.

    Policies that are over it already may be replaced one by one with cheaper ones.
    """
    if budget.version < features.STEP_BUDGET.since:
        return
    limits = POLICY_STEPS_MAX, READ_STEPS_MAX
    before, after = (_totals(identity_policies(account, records, budget)) for records in (old, new))
    for work, limit, had, has in zip(("an ordinary request", "reading them"), limits, before, after, strict=True):
        if has > max(limit, had):
            raise LimitExceededException(
                f"The policies of {whose} are too complex together: {work} could take {has:,} steps, and the limit is "
                f"{limit:,}. Use fewer policies, conditions, wildcards or policy variables."
            )


def is_cheaper(account: str, old: Iterable[PolicyRecord], new: Iterable[PolicyRecord], budget: Budget) -> bool:
    """Whether the new inline policies cost no more than the old ones, both to read and to evaluate."""
    before, after = (_totals(identity_policies(account, records, budget)) for records in (old, new))
    return all(has <= had for had, has in zip(before, after, strict=True))


def _totals(policies: tuple[Policy, ...]) -> tuple[int, int]:
    return sum(policy.steps for policy in policies), sum(policy.read_steps for policy in policies)
