"""Runs all checkers on a history. Accounts are isolated, so each one is checked separately."""

from collections.abc import Collection, Sequence
from typing import Any, Final

from keycluster.cluster.schema.iam.services import is_managed
from keycluster.cluster.schema.limits import RESERVED_ALIAS_PREFIX
from keycluster.simulations.checkers.alias_model import AliasModel
from keycluster.simulations.checkers.ciphertexts import check_ciphertexts
from keycluster.simulations.checkers.currency import check_currency
from keycluster.simulations.checkers.history import Call, History
from keycluster.simulations.checkers.idempotency import check_idempotency
from keycluster.simulations.checkers.isolation import check_isolation, own_calls
from keycluster.simulations.checkers.key_aspects import STATE, KeyAspectAlone, parts_of
from keycluster.simulations.checkers.key_model import KeyModel
from keycluster.simulations.checkers.linearizability import STEPS_MAX, Model, Verdict, check_linearizable
from keycluster.simulations.checkers.partitions import Partitions
from keycluster.simulations.checkers.permissions import check_rights
from keycluster.simulations.checkers.refusals import check_refusals
from keycluster.simulations.checkers.register_model import RegisterModel
from keycluster.simulations.checkers.services import check_services
from keycluster.simulations.runs import Failure

LINEARIZABILITY: Final = "linearizability"
UNDECIDED: Final = "linearizability-undecided"
"""The checker name reported when a search gives up. This counts as a failure, because the history wasn't checked."""

WHOLE_PART: Final = 10
"""Divides the step limit for the first search, which covers all of a key's attributes together. If that search gives
up, the key is checked one attribute at a time. Most searches that finish need few steps."""

FAILURES_SHOWN: Final = 20
"""The most failures reported per checker. One bug can affect thousands of calls."""


def check_all(history: History, *, known_keys: Collection[str] = (), steps_max: int = STEPS_MAX) -> list[Failure]:
    """Returns all failures in a history of client calls. `known_keys` are keys created before the history began."""
    found = [check_isolation(history)]
    for own in own_calls(history).by_account():
        found += [
            check_linearizability(own, known_keys=known_keys, steps_max=steps_max),
            check_currency(own),
            check_ciphertexts(own),
            check_idempotency(own, known_keys=known_keys),
            check_refusals(own),
            check_rights(own),
            check_services(own),
        ]
    return [failure for failures in found for failure in _shortened(failures)]


def check_linearizability(
    history: History, *, known_keys: Collection[str] = (), steps_max: int = STEPS_MAX
) -> list[Failure]:
    """Checks the control plane for each key and alias, and checks the register.

    Skips `known_keys`, whose initial state is unknown, and AWS managed keys, which clients don't modify.
    """
    partitions = Partitions(history.calls)
    failures: list[Failure] = []
    for key, calls in partitions.keys.items():
        if key not in known_keys and not is_managed(key):
            failures += _check_key(key, calls, steps_max)
    for name, calls in partitions.aliases.items():
        if not name.startswith(RESERVED_ALIAS_PREFIX):
            failures += _check(name, calls, AliasModel(name), steps_max)
    return failures + _check("the register", partitions.register, RegisterModel(), steps_max)


def _check_key(key: str, calls: list[Call], steps_max: int) -> list[Failure]:
    """Checks that a key's calls are linearizable. If searching all its attributes together takes too long, checks one
    aspect (such as the policy or a tag) at a time."""
    whole = _check(f"key {key}", calls, KeyModel(), max(1, steps_max // WHOLE_PART))
    if not any(failure.checker == UNDECIDED for failure in whole):
        return whole
    failures: list[Failure] = []
    for part, model, seen in parts_of(calls):
        found = _check(f"{part} of key {key}", seen, model, steps_max)
        if model.aspect != STATE and any(failure.checker == UNDECIDED for failure in found):
            alone = KeyAspectAlone(model.aspect)
            found = _check(f"{part} of key {key}, without its state", alone.seen_in(seen), alone, steps_max)
        failures += found
    return failures


def _check(subject: str, calls: Sequence[Call], model: Model[Any], steps_max: int) -> list[Failure]:
    result = check_linearizable(calls, model, steps_max=steps_max)
    if result.verdict is Verdict.LINEARIZABLE:
        return []
    checker = UNDECIDED if result.verdict is Verdict.UNDECIDED else LINEARIZABILITY
    return [Failure(checker, f"{subject}: {result.describe()}", result.stuck[0].returned_ns if result.stuck else None)]


def _shortened(failures: list[Failure]) -> list[Failure]:
    left_out = len(failures) - FAILURES_SHOWN
    if left_out <= 0:
        return failures
    last = failures[FAILURES_SHOWN - 1]
    return [*failures[: FAILURES_SHOWN - 1], Failure(last.checker, f"{last.message} (and {left_out} more)", last.at_ns)]
