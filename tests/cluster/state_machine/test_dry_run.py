"""A draft reads like a state that has had the same writes."""

from contextlib import suppress

from hypothesis import given
from hypothesis import strategies as st

from keycluster.cluster.state_machine.dry_run import DraftState
from tests.support.context_on_memory import MemoryState

keys = st.lists(st.sampled_from(b"ab"), min_size=1, max_size=3).map(bytes)
writes = st.lists(st.tuples(st.integers(1, 2), keys, st.none() | st.binary(max_size=1)), max_size=12)


def write(state, changes):
    for table, key, value in changes:
        state.delete(table, key) if value is None else state.put(table, key, value)


@given(writes, writes, writes, st.sampled_from([b"", b"a"]), st.none() | keys, st.integers(1, 5))
def test_gets_and_scans_agree(applied, drafted, undone, prefix, after, limit):
    base, model = MemoryState(), MemoryState()
    write(base, applied)
    write(model, applied + drafted)
    draft = DraftState(lambda: base, 0)
    write(draft, drafted)
    with suppress(KeyError), draft.savepoint():
        write(draft, undone)
        raise KeyError
    options = {"prefix": prefix, "after": after, "limit": limit}
    assert draft.scan(1, **options) == model.scan(1, **options)
    assert all(draft.get(table, key) == model.get(table, key) for table, key, _ in applied + drafted + undone)
    assert draft.is_changed == any(base.scan(one, limit=99) != model.scan(one, limit=99) for one in (1, 2))
