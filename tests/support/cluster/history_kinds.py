"""The kinds of history of a multi-Region key. Each takes a seed, and returns the broken rules with their steps.

`python -m tests.support.cluster.history_kinds KIND SEEDS` prints the first seed that breaks a rule, as JSON.
"""

import json
import sys

import keycluster
from tests.support.cluster.disaster_history import UNHEARD, History
from tests.support.cluster.related_regions import REGIONS, A, B, C, replicate


def drop_by_version_3(seed):
    history = _with_two_replicas(seed, versions=(3, 3, 3))
    actions = [history.send, history.receive, history.synchronise, history.promote, history.hand_over]
    history.take_steps(actions, 4)
    history.take_steps([history.drop], 1)
    for name in REGIONS:
        history.step(history.upgrade, name, name)
    history.take_steps([history.rotate], 2)
    history.take_steps([*actions, history.rotate, history.relink], 8)
    history.become_idle()
    return history.violations


def secession(seed):
    """Begins with a dispute, which random steps almost never reach."""
    history = History(3 * seed + 1)
    history.regions.run(A, replicate(B))
    history.step(history.secede, A, B)
    history.step(history.rotate, A, B)
    history.regions.exchange(C, A)
    if history.violations:  # Otherwise links that never become idle could hide the cause.
        return history.violations
    history.take_steps([history.send, history.receive, history.synchronise, history.rotate, history.hand_over], 12)
    history.become_idle()
    history.check_idle()
    history.follow_remedies()
    return history.violations


def rivals(seed):
    """Operators of all regions promote, drop and readmit, faster than the reports travel."""
    history = _with_two_replicas(seed)
    actions = [history.promote, history.drop, history.readmit, history.replicate, history.rotate]
    history.take_steps([*actions, *[history.send, history.receive] * 2], 30)
    history.become_idle()
    history.check_idle()
    history.follow_remedies()
    return history.violations


def theft(seed):
    """B forges reports until it is dropped."""
    history = _with_two_replicas(seed)
    for _ in range(3):
        history.step(history.forge, B, history.rng.choice([A, C]))
    history.step(history.drop, A, B)
    history.step(history.rotate, A, B)
    history.regions.exchange(A, C)
    history.check(B not in history.listed_by(C), UNHEARD)
    return history.violations


def _with_two_replicas(seed, **how):
    history = History(3 * seed + 1, **how)  # These seeds have generated material.
    for other in (B, C):
        history.regions.run(A, replicate(other))
    return history


KINDS = {
    "plain": lambda seed: History(seed).run(),
    "clock-jumps": lambda seed: History(seed, faults=("jump_clocks", "roll_back")).run(),
    "unnoticed-rollbacks": lambda seed: History(seed, faults=("roll_back_unnoticed",)).run(),
    "rivals": rivals,
    "theft": theft,
    "secession": secession,
    "drop-by-version-3": drop_by_version_3,
}


def first_failure(kind, seeds):
    for seed in range(seeds):
        if violations := KINDS[kind](seed):
            return {"seed": seed, "rules": sorted(violations)}
    return {"seed": None, "rules": []}


if __name__ == "__main__":
    print(json.dumps({"package": keycluster.__file__, **first_failure(sys.argv[1], int(sys.argv[2]))}))
