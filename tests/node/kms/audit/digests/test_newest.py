"""The time up to which the trail is signed, as shown by `keycluster status`."""

from keycluster.cluster.schema.audit.digests import AuditChainRecord, DigestRecord
from keycluster.cluster.schema.records import Table, account_row, store
from keycluster.cluster.types import AccountId, ClusterTime, LogIndex
from keycluster.node.kms.audit.digests.newest import NewestDigest
from tests.support.context_on_memory import OTHER_ACCOUNT, MemoryState
from tests.support.node.kms.audit.digests.signed_region import HOUR_S, SignedRegion


def sign(state: MemoryState, account: str, end: int) -> tuple[int, bytes]:
    """Returns the row to invalidate in caches."""
    digest = DigestRecord("bucket", "", ClusterTime(0), ClusterTime(end), LogIndex(1))
    row = account_row(AccountId(account))
    store(state, Table.AUDIT_CHAINS, row, AuditChainRecord(newest=digest))
    return Table.AUDIT_CHAINS, row


def test_the_newest_digest_of_any_account_counts() -> None:
    """Whether it was there before, or came since."""
    state = MemoryState()
    newest = NewestDigest(state)
    assert newest.end() is None
    newest.clear()
    sign(state, "111122223333", 7)
    sign(state, "222222222222", 5)
    assert newest.end() == 7
    newest.invalidate([sign(state, "222222222222", 9)])
    assert newest.end() == 9


async def test_nothing_waits_in_an_idle_region_however_old_its_newest_digest() -> None:
    """The alert for an unsigned trail rests on this."""
    region = SignedRegion()
    newest = NewestDigest(region.machine.state)
    region.announce(1, account=OTHER_ACCOUNT)
    announced = region.machine.time
    region.machine.pass_time(HOUR_S)
    region.announce(2)
    assert newest.waiting_since() == announced
    region.machine.pass_time(HOUR_S)
    await region.maker().look()
    region.machine.pass_time(100 * HOUR_S)
    assert newest.waiting_since() is None
    region.announce(3)
    assert newest.waiting_since() == region.machine.time
