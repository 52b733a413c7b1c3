"""When keys were last used: the region keeps the newest use of each key that exists."""

import pytest

from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.keys.last_use import KeyUseRecord, NoteKeyUses, load_key_use
from keycluster.cluster.schema.keys.lifecycle import CompleteKeyDeletion, ScheduleKeyDeletion
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.quotas import load_account
from keycluster.cluster.state_machine.keys.last_use import USES_PER_COMMAND_MAX
from keycluster.cluster.types import SECOND, ClusterTime, KeyId
from keycluster.cluster.versions import FIRST, KNOWN
from tests.support.context_on_memory import ACCOUNT, NOW
from tests.support.key_machine import KeyMachine, key_id_of
from tests.support.newest_machine import NewestMachine

EVENT, REQUEST = b"e" * 16, b"r" * 16


def use(seconds: float = 0, operation: str = "Encrypt", event: bytes = EVENT, request: bytes = REQUEST) -> KeyUseRecord:
    return KeyUseRecord(ClusterTime(NOW + int(seconds * SECOND)), operation, event, request)


def test_newest_use_stays_in_whatever_order_nodes_tell() -> None:
    """Each node knows its own calls only."""
    region = NewestMachine()
    first, second = region.create_key().key_id, region.create_key().key_id
    region.does(NoteKeyUses(((first, use(5, "Decrypt")), (second, use(1)))))
    region.does(NoteKeyUses(((first, use(4)), (second, use(2, "ReEncrypt")))))
    assert load_key_use(region.state, first) == use(5, "Decrypt")
    assert load_key_use(region.state, second) == use(2, "ReEncrypt")


def test_use_goes_with_its_key() -> None:
    """A later usage report doesn't recreate the row."""
    region = NewestMachine()
    key = region.create_key()
    region.does(NoteKeyUses(((key.key_id, use()),)))
    region.ok(ScheduleKeyDeletion(key.key_id, 7))
    region.pass_time(7 * 24 * 3600)
    deletion_at = region.key(key.key_id).deletion_at
    assert deletion_at is not None
    region.does(CompleteKeyDeletion(key.key_id, deletion_at))
    region.does(NoteKeyUses(((key.key_id, use(1)), (key_id_of(99), use()))))
    assert Table.KEY_USES not in region.rows()


def test_uses_cost_the_customer_nothing() -> None:
    """Otherwise an account at its quota could have no usage recorded, or couldn't modify its keys."""
    region = NewestMachine()
    key, before = region.create_key().key_id, load_account(region.state, ACCOUNT)
    region.does(NoteKeyUses(((key, use()),)))
    assert load_account(region.state, ACCOUNT) == before


def test_region_knows_since_when_it_is_told() -> None:
    """Tracking starts when all members support it. Older keys may have unrecorded uses."""
    machine = KeyMachine()
    machine.pass_time(60)
    machine.create_key()
    assert (machine.region.version, machine.region.uses_since) == (FIRST, 0)
    machine.apply_payload(encode_version(KNOWN.newest), EntryKind.VERSION)
    assert machine.region.uses_since == NOW + 60 * SECOND


@pytest.mark.parametrize(
    "body",
    [
        NoteKeyUses(()),
        NoteKeyUses(((key_id_of(1), use()),) * (USES_PER_COMMAND_MAX + 1)),
        NoteKeyUses(((key_id_of(1), KeyUseRecord(ClusterTime(0), "Encrypt", EVENT)),)),
        NoteKeyUses(((key_id_of(1), use(operation="")),)),
        NoteKeyUses(((key_id_of(1), use(operation="x" * 65)),)),
        NoteKeyUses(((key_id_of(1), use(event=b"")),)),
        NoteKeyUses(((key_id_of(1), use(request=b"r")),)),
    ],
)
def test_malformed_command_is_refused_whole(body: NoteKeyUses) -> None:
    """Its sound parts leave no row either."""
    region = NewestMachine()
    key = region.create_key().key_id
    mixed = NoteKeyUses(((key, use()), *body.uses)) if body.uses else body
    assert region.code(mixed, caller=region.region_speaks) == "ValidationException"
    assert Table.KEY_USES not in region.rows()


def test_largest_command_fits() -> None:
    """The command uses the longest operation name."""
    region = NewestMachine()
    uses = tuple((KeyId(key_id_of(number)), use(operation="x" * 64)) for number in range(USES_PER_COMMAND_MAX))
    region.does(NoteKeyUses(uses))


def test_region_in_version_1_does_not_know_the_command() -> None:
    """Its older members could not apply it. And no caller may do it in any version."""
    machine, region = KeyMachine(), NewestMachine()
    body = NoteKeyUses(((key_id_of(1), use()),))
    assert machine.code(body, caller=machine.region_speaks) == "KMSInternalException"
    assert region.code(body) == "AccessDeniedException"
