"""Seeded histories of restores, rollbacks, clock jumps and operators' actions, over three state machines."""

from itertools import product

import pytest

from tests.support.cluster import disaster_history as rules
from tests.support.cluster.disaster_history import History
from tests.support.cluster.history_kinds import KINDS, drop_by_version_3
from tests.support.full import FULL

pytestmark = pytest.mark.slow
BATCH = 100


def explain(seed, violations):
    return "\n".join(f"seed {seed}: {rule}, after:\n" + "\n".join(steps) for rule, steps in violations.items())


@pytest.mark.parametrize("first_seed", range(0, 5_000 if FULL else BATCH, BATCH))
def test_no_history_breaks_a_rule(first_seed):
    for seed in range(first_seed, first_seed + BATCH):
        violations = History(seed).run()
        assert not violations, explain(seed, violations)


@pytest.mark.parametrize("first_seed", range(0, 300 if FULL else BATCH, BATCH))
@pytest.mark.parametrize("kind", ["clock-jumps", "unnoticed-rollbacks", "rivals", "secession", "theft"])
def test_no_history_with_further_faults_breaks_a_rule(kind, first_seed):
    for seed in range(first_seed, first_seed + (BATCH if FULL else 10)):
        violations = KINDS[kind](seed)
        assert not violations, explain(seed, violations)


def test_a_key_that_ignores_an_offer_may_have_material_that_the_primary_lacks():
    assert not KINDS["rivals"](24)


@pytest.mark.parametrize("versions", [(4, 4, 4), (5, 4, 5), (4, 5, 4)], ids=str)
def test_no_history_with_regions_of_version_4_breaks_a_rule(versions):
    for seed in range(BATCH if FULL else 6):
        violations = History(seed, versions=versions, upgrades=seed % 2 == 1).run()
        assert not violations, explain(seed, violations)


@pytest.mark.parametrize("versions", list(product((3, 4), repeat=3))[:-1], ids=str)
def test_regions_agree_after_upgrades_at_any_moment(versions):
    """Version 3 breaks rules 1 and 2 meanwhile. Whatever it leaves behind is reported, and has a remedy."""
    for seed in range(BATCH if FULL else 10):
        found = History(seed, versions=versions, upgrades=True).run()
        violations = {rule: steps for rule, steps in found.items() if not rule.startswith(("rule 1", "rule 2"))}
        assert not violations, explain(seed, violations)


@pytest.mark.parametrize("seed", [100_216, 100_390, 100_854])
def test_keys_that_a_drop_by_version_3_has_separated_need_not_agree(seed):
    violations = History(seed, versions=(3, 3, 3), upgrades=True).run()
    assert not {rules.FORGOTTEN, rules.DIVERGED} & {*violations}, explain(seed, violations)


@pytest.mark.parametrize("first_seed", range(0, 2_000 if FULL else BATCH, BATCH))
def test_a_drop_by_version_3_survives_the_upgrade_whatever_the_other_regions_believe(first_seed):
    for seed in range(first_seed, first_seed + BATCH):
        violations = drop_by_version_3(seed)
        assert not violations, explain(seed, violations)


@pytest.mark.nightly
def test_the_histories_find_the_faults_of_version_3():
    unfound = {rules.READMITTED, rules.TAKEN_OVER, rules.UNREADABLE, rules.DELETION, rules.PHANTOM, rules.STUCK}
    for seed in range(1_000):
        unfound -= History(seed, versions=(3, 3, 3)).run().keys()
        if not unfound:
            return
    pytest.fail(f"not found: {unfound}")
