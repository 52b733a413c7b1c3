"""The row cache evicts an object when a row that it was derived from changes."""

from keycluster.node.kms.serving.caches.row_cache import RowCache
from tests.support.context_on_memory import ACCOUNT

POLICY, ANN, BOB = (1, b"policy"), (2, b"ann"), (2, b"bob")


def test_a_changed_row_evicts_only_the_objects_that_depend_on_it_now():
    cache = RowCache(1 << 20)
    for user in (ANN, BOB):
        cache.keep(user, "attached", 100, account=ACCOUNT, depends_on=[POLICY, POLICY, user])
    cache.keep(BOB, "detached", 100, account=ACCOUNT)
    cache.drop(POLICY)
    assert (cache.get(ANN), cache.get(BOB)) == (None, "detached")
    assert cache.statistics().bytes_kept == 100


def test_dependencies_are_evicted_with_their_objects():
    cache = RowCache(1 << 15)
    for number in range(1_000):
        cache.keep((2, b"%d" % number), "user", 100, account=ACCOUNT, depends_on=[(1, b"%d" % number)])
    assert len(cache._dependents) == cache.statistics().entries < 100
