"""A key's whole lifecycle on one node, with handlers, state machine and store but without Raft."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.raft.messages import Entry, EntryKind, Membership
from keycluster.cluster.schema.commands import Caller, CommandBody, Outcome, encode_command, region_caller, stamp
from keycluster.cluster.schema.operation import Plane
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.state_machine.apply import apply_entry
from keycluster.cluster.store.state import StateStore, StateView
from keycluster.cluster.types import ClusterTime, KeyId, LogIndex, NodeId, RunningTime, Term
from keycluster.cluster.wire.errors import (
    DisabledException,
    KMSInvalidStateException,
    NotFoundException,
)
from keycluster.node.common.system.environment import RealDisk
from keycluster.node.kms.serving.framework.invocation import Invocation
from keycluster.node.kms.serving.framework.node_context import NodeContext
from keycluster.node.kms.serving.registry import HANDLERS, request_type, response_type
from tests.support.context_on_memory import ACCOUNT, NOW, REGION, SeededEntropy
from tests.support.key_machine import FOUNDING, OPERATOR_KEY

NODE = NodeId("node-a")


class RecordingEntropy(SeededEntropy):
    """Records its output, so that tests can search for leaked random bytes."""

    def __init__(self) -> None:
        super().__init__(seed=7)
        self.given: list[bytes] = []

    def random_bytes(self, count: int) -> bytes:
        self.given.append(super().random_bytes(count))
        return self.given[-1]


class StoredConsensus:
    """Stands in for Raft: the only node applies each proposal."""

    def __init__(self, store: StateStore) -> None:
        self.store = store

    @property
    def view(self) -> StateView:
        return self.store.view

    @property
    def leader(self) -> NodeId:
        return NODE

    def may_serve(self) -> bool:
        return True

    def cluster_time(self) -> ClusterTime:
        return NOW

    @property
    def running_time(self) -> RunningTime:
        return RunningTime(0)

    async def propose(self, command: bytes) -> Outcome:
        raise NotImplementedError  # `RegionOnStore.apply` does it.

    @property
    def settled_index(self) -> LogIndex:
        return self.store.view.applied_index

    async def settled(self, index: LogIndex) -> None:
        return


class RegionOnStore:
    """A region of one node on a store in `folder`, founded when it is new."""

    def __init__(self, folder: Path, entropy: RecordingEntropy) -> None:
        self.folder = folder
        self.entropy = entropy
        self.keyring = Keyring(REGION, {1: bytes(range(32))}, 1)
        disk, keys = RealDisk(), self.keyring.state_keys(1)
        is_new = not StateStore.exists(disk, folder)
        if is_new:
            self.store = StateStore.create(disk, folder, keys, membership=Membership(voters=(NODE,)))
        else:
            self.store = StateStore.open(disk, folder, keys)
        self.caller = Caller(ACCOUNT, f"arn:aws:iam::{ACCOUNT}:root", OPERATOR_KEY, 1, "192.0.2.1")
        self.context = NodeContext(
            region=REGION,
            node=NODE,
            keyring=self.keyring,
            entropy=entropy,
            consensus=StoredConsensus(self.store),
        )
        if is_new:
            assert self.apply(FOUNDING, region_caller(NODE)).error() is None

    def apply(self, body: CommandBody, caller: Caller) -> Outcome:
        """Commits, moves the view and invalidates, in the same order as `node/`."""
        payload = stamp(encode_command(body, caller), NOW, 0)
        index = LogIndex(self.store.view.applied_index + 1)
        applied = self.store.apply([Entry(Term(1), index, EntryKind.COMMAND, payload)], apply_entry)
        self.store.refresh()
        self.context.invalidate(applied.touched)
        outcome = applied.results[0]
        assert outcome is not None
        return outcome

    def call(self, name: str, **members: Any) -> Any:
        operation = OPERATIONS[name]
        answer = HANDLERS[name](Invocation(operation, self.caller, self.context), request_type(operation)(**members))
        if operation.plane is not Plane.WRITE:
            return answer
        outcome = self.apply(answer, self.caller)
        refusal = outcome.error()
        if refusal is not None:
            raise refusal
        return msgspec.msgpack.decode(outcome.ok or b"\x80", type=response_type(operation))

    def create_key(self) -> KeyId:
        return KeyId(self.call("CreateKey").key_metadata.key_id)


@pytest.fixture
def open_region(tmp_path: Path) -> Iterator[Callable[[], RegionOnStore]]:
    """Provides a function that closes the region, if it is open, and reopens it in the same directory."""
    opened: list[RegionOnStore] = []
    entropy = RecordingEntropy()

    def open_it() -> RegionOnStore:
        if opened:
            opened[-1].store.close()
        opened.append(RegionOnStore(tmp_path, entropy))
        return opened[-1]

    yield open_it
    opened[-1].store.close()


def test_created_key_encrypts_and_decrypts_at_once(open_region: Callable[[], RegionOnStore]) -> None:
    """The node context opens the very token that the proposer sealed."""
    region = open_region()
    key_id = region.create_key()
    sealed = region.call("Encrypt", key_id=key_id, plaintext=b"a secret", encryption_context={"a": "b"})
    opened = region.call("Decrypt", ciphertext_blob=sealed.ciphertext_blob, encryption_context={"a": "b"})
    assert opened.plaintext == b"a secret"
    described = region.call("DescribeKey", key_id=key_id).key_metadata
    assert (described.arn, described.current_key_material_id) == (sealed.key_id, opened.key_material_id)


def test_changes_of_state_count_from_the_next_request_on(open_region: Callable[[], RegionOnStore]) -> None:
    """Disable, enable, schedule and cancel deletion, on a key that is warm."""
    region = open_region()
    key_id = region.create_key()
    blob = region.call("Encrypt", key_id=key_id, plaintext=b"a secret").ciphertext_blob
    for _ in range(3):
        region.call("DisableKey", key_id=key_id)
        with pytest.raises(DisabledException):
            region.call("Decrypt", ciphertext_blob=blob)
        region.call("EnableKey", key_id=key_id)
        assert region.call("Decrypt", ciphertext_blob=blob).plaintext == b"a secret"
        region.call("ScheduleKeyDeletion", key_id=key_id, pending_window_in_days=7)
        with pytest.raises(KMSInvalidStateException):
            region.call("Encrypt", key_id=key_id, plaintext=b"a secret")
        region.call("CancelKeyDeletion", key_id=key_id)
        with pytest.raises(DisabledException):
            region.call("Encrypt", key_id=key_id, plaintext=b"a secret")
        region.call("EnableKey", key_id=key_id)


def test_rotated_key_opens_old_and_new(open_region: Callable[[], RegionOnStore]) -> None:
    """Across a restart too."""
    region = open_region()
    key_id = region.create_key()
    old = region.call("Encrypt", key_id=key_id, plaintext=b"old").ciphertext_blob
    region.call("RotateKeyOnDemand", key_id=key_id)
    new = region.call("Encrypt", key_id=key_id, plaintext=b"new").ciphertext_blob
    for reopened in (region, open_region()):
        answers = [reopened.call("Decrypt", ciphertext_blob=blob) for blob in (old, new)]
        assert [answer.plaintext for answer in answers] == [b"old", b"new"]
        assert answers[0].key_material_id != answers[1].key_material_id


def test_alias_names_what_it_was_last_pointed_at(open_region: Callable[[], RegionOnStore]) -> None:
    """Create, update and delete, each seen by the next Encrypt."""
    region = open_region()
    one, two = region.create_key(), region.create_key()
    region.call("CreateAlias", alias_name="alias/a", target_key_id=one)
    assert region.call("Encrypt", key_id="alias/a", plaintext=b"x").key_id.endswith(one)
    region.call("UpdateAlias", alias_name="alias/a", target_key_id=two)
    assert region.call("Encrypt", key_id="alias/a", plaintext=b"x").key_id.endswith(two)
    region.call("DeleteAlias", alias_name="alias/a")
    with pytest.raises(NotFoundException):
        region.call("Encrypt", key_id="alias/a", plaintext=b"x")


def test_disk_holds_no_key_material(open_region: Callable[[], RegionOnStore]) -> None:
    """Neither generation nor backing keys nor data keys stand in any file; key ids do, so the search can find."""
    region = open_region()
    key_id = region.create_key()
    region.call("RotateKeyOnDemand", key_id=key_id)
    data_key = region.call("GenerateDataKey", key_id=key_id, key_spec="AES_256").plaintext
    secrets = {given for given in region.entropy.given if len(given) == 32} | {bytes(range(32)), data_key}
    assert len(secrets) >= 4
    content = b"".join(path.read_bytes() for path in sorted(region.folder.iterdir()) if path.is_file())
    assert key_id.encode() in content
    for secret in secrets:
        assert secret not in content
