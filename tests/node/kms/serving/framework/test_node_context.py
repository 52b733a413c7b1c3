"""The node context: its caches are bounded, and never older than the state."""

import gc
import weakref

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keycluster.cluster.authorisation.stored_policies import PolicyCache
from keycluster.cluster.crypto.blob import parse_blob
from keycluster.cluster.crypto.encryption_context import EMPTY_CONTEXT
from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.policies import Policy, PolicyKind
from keycluster.cluster.policies.budget import SERVING
from keycluster.cluster.schema.iam.credentials import access_key_row
from keycluster.cluster.schema.keys.aliases import AliasRecord, alias_row
from keycluster.cluster.schema.keys.records import KeyState, account_key_row, key_row
from keycluster.cluster.schema.records import Table, encode_record
from keycluster.cluster.types import AccountId, KeyId
from keycluster.cluster.wire.errors import (
    AccessDeniedException,
    KeyUnavailableException,
    KMSInternalException,
    NotFoundException,
)
from keycluster.node.kms.serving.caches.cached_key import CachedKey
from keycluster.node.kms.serving.caches.row_cache import CacheStatistics, RowCache
from keycluster.node.kms.serving.framework.node_context import CACHE_BYTES_A_RESOLUTION
from tests.support.applying_context import ApplyingContext
from tests.support.context_on_memory import ACCOUNT, NOW, OTHER_ACCOUNT, REGION, ContextOnMemory, key_arn
from tests.support.policy_region import ROOT, allow, policy

ABSENT = KeyId("11111111-2222-3333-4444-555555555555")


@pytest.fixture
def region() -> ContextOnMemory:
    return ContextOnMemory()


def cached_key(region: ContextOnMemory, key_id: KeyId) -> CachedKey:
    key = region.context.cached_key(key_id)
    assert key is not None
    return key


def test_cache_drops_the_least_recently_used_first() -> None:
    """Used entries stay, unused ones are evicted, and the total weight never exceeds the bound."""
    cache = RowCache(bytes_max=160)
    for name in (b"a", b"b", b"c"):
        cache.keep((1, name), name, 50 // 5, account=ACCOUNT)
    for number in range(14):
        assert cache.get((1, b"a")) == b"a"
        cache.keep((2, bytes((number,))), number, 10, account=ACCOUNT)
        assert cache.statistics().bytes_kept <= 160
    assert cache.get((1, b"a")) == b"a"
    assert cache.get((1, b"b")) is None
    assert cache.statistics() == CacheStatistics(entries=16, bytes_kept=160)


def test_large_cache_keeps_what_is_in_use() -> None:
    """It moves a row only now and then, and drops several at a time."""
    cache = RowCache(bytes_max=5_000)
    for number in range(20_000):
        cache.keep((1, b"%d" % number), number, 1, account=ACCOUNT)
        if number % 3_000 == 0:
            assert cache.get((1, b"0")) == 0
    assert 4_990 < cache.statistics().entries <= 5_000
    assert cache.get((1, b"1")) is None


def scanned_objects() -> int:
    for _ in range(6):  # Each collection stops tracking one more level of nested tuples.
        gc.collect()
    return len(gc.get_objects())


@pytest.mark.slow
def test_garbage_collector_visits_only_one_object_for_each_cached_key(region: ContextOnMemory) -> None:
    """All of their objects would stop the node for longer than an election with 100,000 of them."""
    records = [region.add_key() for _ in range(2_000)]
    before = scanned_objects()
    for record in records:
        assert region.context.resolve(record.key_id, region.caller(), action="kms:Encrypt").current
    region.state.reads.clear()
    assert region.context.cache.statistics().entries > len(records)
    assert scanned_objects() - before < 1.5 * len(records)


@pytest.mark.slow
def test_a_keys_own_policy_adds_only_two_scanned_objects() -> None:
    """With twenty, a node that cached 45,000 such keys paused for long enough to cause an election."""

    def used(number: int) -> Policy:
        conditions = {
            "StringEquals": {"kms:EncryptionContext:tenant": f"tenant-{number}"},
            "StringLike": {"kms:EncryptionContext:path": ["a/*/b", "c/*", "d", "${aws:username}/*"]},
            "ArnLike": {"aws:PrincipalArn": "arn:aws:iam::*:role/app-*"},
            "Bool": {"aws:SecureTransport": "true"},
            "IpAddress": {"aws:SourceIp": "192.0.2.0/24"},
            "DateLessThan": {"aws:CurrentTime": "2040-01-01"},
        }
        tenant = allow(["kms:Decrypt", "kms:GenerateDataKey*"], f"{ROOT[:-4]}role/app", Condition=conditions)
        one = cache.compiled(ACCOUNT, policy(allow("kms:*", ROOT), tenant), PolicyKind.KEY, SERVING)
        assert one.rules("kms:Decrypt", SERVING.for_decision())[1]
        return one

    cache = PolicyCache()
    before = scanned_objects()
    policies = [used(number) for number in range(500)]
    assert scanned_objects() - before < 2.5 * len(policies)


def test_cached_keys_do_not_keep_their_node_alive() -> None:
    """The collector can't see through them, so it would never free a cycle that they are part of."""
    region = ContextOnMemory()
    region.context.consensus.caches = [region.context]  # A real member refers to its caches in the same way.
    assert cached_key(region, region.add_key().key_id).current
    member = weakref.ref(region.context.consensus)
    del region
    gc.collect()
    assert member() is None


def test_cache_does_not_keep_what_would_push_out_much() -> None:
    """One huge row never empties the cache."""
    cache = RowCache(bytes_max=160)
    cache.keep((1, b"a"), "a", 10, account=ACCOUNT)
    cache.keep((1, b"huge"), "huge", 11, account=ACCOUNT)
    assert cache.get((1, b"huge")) is None
    assert cache.get((1, b"a")) == "a"


def test_cache_counts_a_row_that_is_kept_again_once() -> None:
    """Replacing and dropping leave no weight behind."""
    cache = RowCache(bytes_max=160)
    cache.keep((1, b"a"), "old", 10, account=ACCOUNT)
    cache.keep((1, b"a"), "new", 5, account=ACCOUNT)
    assert cache.statistics() == CacheStatistics(entries=1, bytes_kept=5)
    cache.drop((1, b"a"))
    cache.drop((1, b"a"))
    assert cache.statistics() == CacheStatistics(entries=0, bytes_kept=0)


def test_account_that_uses_much_drops_its_own_first() -> None:
    """Other accounts keep half of the cache, even if they use it seldom. An account that is alone may use all of it."""
    cache = RowCache(bytes_max=160)
    for number in range(20):
        cache.keep((1, bytes((number,))), number, 10, account=ACCOUNT)
    assert cache.statistics() == CacheStatistics(entries=16, bytes_kept=160)
    for number in range(8):
        cache.keep((2, bytes((number,))), number, 10, account=OTHER_ACCOUNT)
    for number in range(100):
        cache.keep((3, bytes((number,))), number, 10, account=ACCOUNT)
        assert cache.statistics() == CacheStatistics(entries=16, bytes_kept=160)
    assert [cache.get((2, bytes((number,)))) for number in range(8)] == list(range(8))
    assert [cache.get((3, bytes((number,)))) for number in range(92, 100)] == list(range(92, 100))
    cache.clear()
    cache.keep((1, b"a"), "a", 10, account=ACCOUNT)
    assert cache.statistics() == CacheStatistics(entries=1, bytes_kept=10)


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(
            st.sampled_from(["keep", "get", "drop"]), st.integers(0, 9), st.integers(1, 12), st.sampled_from("abc")
        )
    )
)
def test_cache_stays_true_to_its_books(steps: list[tuple[str, int, int, str]]) -> None:
    """After any operations, the cache is within its bound, its accounting is exact, and each value is its own row's."""
    cache = RowCache(bytes_max=192)
    newest: dict[int, tuple[int, int, str]] = {}
    for kind, number, weight, account in steps:
        row = (1, bytes((number,)))
        if kind == "keep":
            newest[number] = (number, weight, account)
            cache.keep(row, newest[number], weight, account=AccountId(account))
        elif kind == "get":
            assert cache.get(row) in (None, newest.get(number))
        else:
            cache.drop(row)
            assert cache.get(row) is None
        there = [kept for number in newest if (kept := cache.get((1, bytes((number,))))) is not None]
        assert cache.statistics() == CacheStatistics(len(there), sum(weight for _, weight, _ in there))
        assert cache.statistics().bytes_kept <= 192


def test_key_is_read_once_while_nothing_changes(region: ContextOnMemory) -> None:
    """The second look-up touches no store and unwraps nothing."""
    record = region.add_key()
    first = cached_key(region, record.key_id)
    backing = first.current
    region.state.reads.clear()
    assert cached_key(region, record.key_id) is first
    assert first.current is backing
    assert region.context.key(record.key_id) == record
    assert region.state.reads == []


def test_key_that_was_written_is_read_anew(region: ContextOnMemory) -> None:
    """After `invalidate` the next look-up sees the new row; without it, it would not (the cache is real)."""
    record = region.add_key()
    cached_key(region, record.key_id)
    region.change_key(record.key_id, state=KeyState.DISABLED)
    assert cached_key(region, record.key_id).record.state is KeyState.DISABLED
    region.state.delete(Table.KEYS, key_row(record.key_id))
    assert region.context.cached_key(record.key_id) is not None
    region.context.invalidate([(Table.KEYS, key_row(record.key_id))])
    assert region.context.cached_key(record.key_id) is None


def test_row_is_invalidated_by_its_table_s_number(region: ContextOnMemory) -> None:
    """The code that applies entries identifies tables by number."""
    record = region.add_key()
    cached_key(region, record.key_id)
    region.state.delete(Table.KEYS, key_row(record.key_id))
    region.context.invalidate({(int(Table.KEYS), key_row(record.key_id))})
    assert region.context.cached_key(record.key_id) is None


def test_clear_forgets_what_aliases_meant(region: ContextOnMemory) -> None:
    """A snapshot may have an alias on another key."""
    one, two = region.add_key(), region.add_key()
    region.add_alias("alias/a", one.key_id)
    assert region.context.resolve("alias/a", region.caller(), action="kms:Encrypt").record == one
    moved = AliasRecord(key_id=two.key_id, created=NOW, updated=NOW)
    region.state.put(Table.ALIASES, alias_row(ACCOUNT, "alias/a"), encode_record(moved))
    region.context.clear()
    assert region.context.resolve("alias/a", region.caller(), action="kms:Encrypt").record == two


def test_permission_is_asked_each_time(region: ContextOnMemory) -> None:
    """A cached name resolution grants no permission, so revocation takes effect immediately."""
    record = region.add_key()
    region.context.resolve(record.key_id, region.caller(), action="kms:Encrypt")
    region.change_key(record.key_id, policy=policy(allow("kms:Decrypt", "*")))
    with pytest.raises(AccessDeniedException, match="no resource-based policy allows the kms:Encrypt action"):
        region.context.resolve(record.key_id, region.caller(), action="kms:Encrypt")


def test_clear_forgets_keys_credentials_and_resolutions(region: ContextOnMemory) -> None:
    """After a snapshot nothing of the old state is left."""
    record = region.add_key()
    region.add_alias("alias/a", record.key_id)
    region.add_access_key("AKIAONE", b"secret")
    region.context.resolve("alias/a", region.caller(), action="kms:Encrypt")
    region.context.credential("AKIAONE")
    region.state.tables.pop(Table.KEYS)
    region.state.tables.pop(Table.ALIASES)
    region.state.tables.pop(Table.ACCESS_KEYS)
    region.context.clear()
    assert region.context.cache.statistics().entries == 0
    assert region.context.credential("AKIAONE") is None
    with pytest.raises(NotFoundException):
        region.context.resolve("alias/a", region.caller(), action="kms:Encrypt")


def test_absent_keys_leave_nothing_behind(region: ContextOnMemory) -> None:
    """Look-ups of random ids read the store and take no memory."""
    region.add_key()
    assert region.context.cached_key(ABSENT) is None
    before = region.context.cache.statistics()
    for number in range(1000):
        assert region.context.cached_key(KeyId(f"{number:08}-2222-3333-4444-555555555555")) is None
        with pytest.raises(NotFoundException):
            region.context.resolve(f"alias/{number}", region.caller(), action="kms:Encrypt")
    after = region.context.cache.statistics()
    assert after.entries <= before.entries + 1  # The region's own row.
    assert region.context._resolutions == {}


def test_cache_of_many_keys_stays_within_its_bound() -> None:
    """More keys in use than fit: each is answered, memory stays flat."""
    region = ContextOnMemory(cache_bytes_max=200_000)
    records = [region.add_key() for _ in range(300)]
    for _ in range(2):
        for record in records:
            assert cached_key(region, record.key_id).record == record
            assert region.context.cache.statistics().bytes_kept <= 200_000
    assert region.context.cache.statistics().entries < 150


@pytest.mark.parametrize("form", ["{id}", "{arn}", "alias/mine", "arn:aws:kms:us-east-1:123456789012:alias/mine"])
def test_resolve_takes_all_four_forms(region: ContextOnMemory, form: str) -> None:
    """Key id, key ARN, alias name and alias ARN name the same key, at first and from then on."""
    record = region.add_key()
    region.add_alias("alias/mine", record.key_id)
    text = form.format(id=record.key_id, arn=key_arn(record))
    for _ in range(2):
        key = region.context.resolve(text, region.caller(), action="kms:Encrypt")
        assert key.record == record
        assert key.arn == key_arn(record)


def test_alias_that_moved_names_its_new_key_at_once(region: ContextOnMemory) -> None:
    """Resolutions don't outlive a change of any alias."""
    one, two = region.add_key(), region.add_key()
    region.add_alias("alias/moving", one.key_id)
    assert region.context.resolve("alias/moving", region.caller(), action="kms:Encrypt").record == one
    region.add_alias("alias/moving", two.key_id)
    assert region.context.resolve("alias/moving", region.caller(), action="kms:Encrypt").record == two
    region.delete(Table.ALIASES, alias_row(ACCOUNT, "alias/moving"))
    with pytest.raises(NotFoundException):
        region.context.resolve("alias/moving", region.caller(), action="kms:Encrypt")


def test_resolution_is_the_account_s_own(region: ContextOnMemory) -> None:
    """One text means another key to another account, before and after it was resolved."""
    mine, theirs = region.add_key(), region.add_key(account=OTHER_ACCOUNT)
    region.add_alias("alias/same", mine.key_id)
    region.add_alias("alias/same", theirs.key_id, account=OTHER_ACCOUNT)
    for _ in range(2):
        assert region.context.resolve("alias/same", region.caller(), action="kms:Encrypt").record == mine
        other = region.context.resolve("alias/same", region.caller(OTHER_ACCOUNT), action="kms:Encrypt")
        assert other.record == theirs
        with pytest.raises(NotFoundException):
            region.context.resolve(mine.key_id, region.caller(OTHER_ACCOUNT), action="kms:Encrypt")
        with pytest.raises(AccessDeniedException):
            region.context.resolve(key_arn(mine), region.caller(OTHER_ACCOUNT), action="kms:Encrypt")


def test_resolutions_are_bounded() -> None:
    """However many names are in use; those used last stay known."""
    region = ContextOnMemory(cache_bytes_max=10 * CACHE_BYTES_A_RESOLUTION)
    record = region.add_key()
    for number in range(100):
        region.add_alias(f"alias/{number}", record.key_id)
    for number in range(100):
        region.context.resolve(f"alias/{number}", region.caller(), action="kms:Encrypt")
        assert len(region.context._resolutions) == min(number + 1, 10)


def test_key_deleted_after_it_was_resolved_is_not_found(region: ContextOnMemory) -> None:
    """A cached resolution doesn't imply that the key still exists."""
    record = region.add_key()
    region.context.resolve(record.key_id, region.caller(), action="kms:Encrypt")
    region.delete(Table.KEYS, key_row(record.key_id))
    region.delete(Table.ACCOUNT_KEYS, account_key_row(ACCOUNT, record.key_id))
    with pytest.raises(NotFoundException):
        region.context.resolve(record.key_id, region.caller(), action="kms:Encrypt")


def test_blob_keys_are_the_backing_keys_of_all_rotations(region: ContextOnMemory) -> None:
    """The newest encrypts, every one decrypts, and an id that the key never had is None."""
    record = region.add_key()
    old = cached_key(region, record.key_id).current
    blob = old.encrypt(b"before", EMPTY_CONTEXT, bytes(28))
    rotated = region.rotate(record.key_id)
    key = cached_key(region, record.key_id)
    assert key.current.backing_key_id == rotated.backing_keys[1].id
    opened = key.blob_key(rotated.backing_keys[0].id)
    assert opened is not None
    assert opened.decrypt(parse_blob(blob), EMPTY_CONTEXT) == b"before"
    assert key.blob_key(bytes(16)) is None


def test_token_swapped_between_keys_is_refused(region: ContextOnMemory) -> None:
    """A row with another key's token (its MAC good, by a faulty proposer) is never used, and tells no caller why."""
    one, two = region.add_key(), region.add_key()
    swapped = region.change_key(one.key_id, backing_keys=two.backing_keys)
    with pytest.raises(KMSInternalException) as raised:
        _ = cached_key(region, swapped.key_id).current
    assert raised.value.message == ""
    assert one.key_id in raised.value.detail


def test_key_of_a_generation_not_held_is_unavailable_here(region: ContextOnMemory) -> None:
    """Another node may have the generation: the error is retryable."""
    record = region.add_key()
    region.add_access_key("AKIAONE", b"secret")
    region.context.keyring = Keyring(REGION, {2: bytes(32)}, 2)
    with pytest.raises(KeyUnavailableException) as raised:
        _ = cached_key(region, record.key_id).current
    assert raised.value.retryable
    with pytest.raises(KeyUnavailableException):
        region.context.credential("AKIAONE")


def test_credential_is_one_object_until_its_row_changes(region: ContextOnMemory) -> None:
    """Values derived from the secret can be cached on the object, because a changed row gives a new object."""
    region.add_access_key("AKIAONE", b"first secret")
    credential = region.context.credential("AKIAONE")
    assert credential is not None
    assert credential.secret == b"first secret"
    assert region.context.credential("AKIAONE") is credential
    region.add_access_key("AKIAONE", b"second secret")
    changed = region.context.credential("AKIAONE")
    assert changed is not None
    assert changed is not credential
    assert changed.secret == b"second secret"
    region.delete(Table.ACCESS_KEYS, access_key_row("AKIAONE"))
    assert region.context.credential("AKIAONE") is None


def test_credential_names_its_caller(region: ContextOnMemory) -> None:
    """The row provides everything that authorisation needs."""
    region.add_access_key("AKIAONE", b"secret", account=OTHER_ACCOUNT)
    credential = region.context.credential("AKIAONE")
    assert credential is not None
    caller = credential.caller("198.51.100.7")
    assert (caller.account, caller.principal) == (OTHER_ACCOUNT, f"arn:aws:iam::{OTHER_ACCOUNT}:root")
    assert (caller.access_key_id, caller.credential_version, caller.source) == ("AKIAONE", 1, "198.51.100.7")


def test_reprs_show_no_secret(region: ContextOnMemory) -> None:
    """Keys and credentials may stand in a log line or traceback."""
    record = region.add_key()
    region.add_access_key("AKIAONE", b"the-very-secret")
    credential = region.context.credential("AKIAONE")
    key = cached_key(region, record.key_id)
    assert repr(key) == f"CachedKey({key_arn(record)})"
    assert repr(credential) == "Credential(AKIAONE)"


def test_a_key_that_is_not_cached_is_read_once(monkeypatch) -> None:
    """Before it, only the small row that says whose it is."""
    region, tables = ApplyingContext(), []
    key = region.create_key()
    get = region.context.view.get
    monkeypatch.setattr(region.context.view, "get", lambda table, row: tables.append(table) or get(table, row))
    region.ask("Encrypt", key_id=key, plaintext=b"x")
    others = (Table.REGION, Table.SUSPENSIONS)
    assert [table for table in tables if table not in others] == [Table.ACCOUNT_KEYS, Table.KEYS]
