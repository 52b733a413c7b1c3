"""Disabled material neither decrypts nor encrypts. Keys in HSMs: test_store_calls.py and test_custom_key_stores.py."""

import pytest
from msgspec.structs import replace

from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.keys.last_use import KeyUseRecord, NoteKeyUses
from keycluster.cluster.schema.keys.lifecycle import CompleteKeyDeletion
from keycluster.cluster.schema.keys.material_states import DisableKeyMaterial
from keycluster.cluster.schema.keys.records import RotationType, key_row
from keycluster.cluster.schema.keys.take_back import ReturnedMaterial, TakeBackKey
from keycluster.cluster.schema.records import Table, store
from keycluster.cluster.schema.region.clock import CorrectTime, Tick
from keycluster.cluster.schema.region.quotas import CountKeys, SetAccountQuota, load_account
from keycluster.cluster.schema.replay.revocations import BY_OPERATOR, Revocation
from keycluster.cluster.schema.thefts.records import TheftRecord
from keycluster.cluster.state_machine.keys.descriptions import key_material_id
from keycluster.cluster.state_machine.keys.disabled_material import UNSTORED_MATERIALS_MAX
from keycluster.cluster.state_machine.region.time_correction import needs_sweep
from keycluster.cluster.state_machine.thefts.declaration import put_theft
from keycluster.cluster.versions import KNOWN
from keycluster.cluster.wire import errors
from tests.support.identity_machine import IdentityMachine
from tests.support.key_machine import ACCOUNT
from tests.support.kinds_region import KindsRegion
from tests.support.policy_region import allow, deny, policy
from tests.support.replay_steps import changes, restore, revocation

DAY_S = 86_400
UNKNOWN_ID = "0" * 64
NEW = {"import_type": "NEW_KEY_MATERIAL"}


class Scene(KindsRegion):
    """A key that was rotated once. `old` and `new` are data keys under its two materials."""

    def __init__(self, machine=None):
        super().__init__(machine)
        self.id = self.key()
        self.old = self.data_key()
        self.ask("RotateKeyOnDemand", key_id=self.id)
        self.new = self.data_key()

    def data_key(self, key=None):
        return self.ask("GenerateDataKey", key_id=key or self.id, number_of_bytes=8)

    def disable(self, material_id=None, key=None, **fields):
        material_id = material_id or self.old.key_material_id
        return self.ask("DisableKeyMaterial", key_id=key or self.id, key_material_id=material_id, **fields)

    def enable(self, material_id=None, key=None, **fields):
        material_id = material_id or self.old.key_material_id
        return self.ask("EnableKeyMaterial", key_id=key or self.id, key_material_id=material_id, **fields)

    def decrypts(self, data_key):
        try:
            return self.ask("Decrypt", ciphertext_blob=data_key.ciphertext_blob).plaintext == data_key.plaintext
        except errors.KMSInvalidStateException as error:
            assert f"key material {data_key.key_material_id} is disabled" in error.message  # noqa: PT017
            return False

    def listed(self, key=None):
        return self.ask("ListKeyMaterials", key_id=key or self.id)

    def report(self, material_id):
        use = KeyUseRecord(self.machine.time, "Decrypt", bytes(16))
        self.machine.ok(NoteKeyUses(((f"{self.id}#{material_id}", use),)), caller=self.machine.region_speaks)

    def replay(self, material_id, value=None):
        step = revocation(Revocation.DISABLE_KEY_MATERIAL, self.id, name=material_id, value=value)
        changed = changes(self.machine, step)
        self.context.clear()
        return changed

    def restore(self):
        restore(self.machine)
        self.context.clear()


@pytest.fixture
def scene():
    return Scene()


def test_only_the_disabled_material_stops_and_enabling_brings_it_back(scene):
    before = scene.machine.key(scene.id)
    for _ in range(2):
        scene.disable()
        assert (scene.decrypts(scene.old), scene.decrypts(scene.new)) == (False, True)
    shown = [(one.key_material_state, bool(one.disabled_date), one.rotation_type) for one in scene.listed().materials]
    assert shown == [("NON_CURRENT", True, None), ("CURRENT", False, "ON_DEMAND")]
    for _ in range(2):
        scene.enable()
        assert scene.decrypts(scene.old)
    assert scene.machine.key(scene.id) == before


@pytest.mark.parametrize("dry_run", [None, True])
@pytest.mark.parametrize("operation", ["Decrypt", "ReEncrypt"])
def test_only_a_permitted_caller_learns_the_material(scene, operation, dry_run):
    scene.disable()
    fields = {"ciphertext_blob": scene.old.ciphertext_blob, "dry_run": dry_run}
    fields |= {"destination_key_id": scene.id} if operation == "ReEncrypt" else {}
    with pytest.raises(
        errors.KMSInvalidStateException, match=f"key/{scene.id} key material {scene.old.key_material_id}"
    ):
        scene.ask(operation, **fields)
    with pytest.raises(errors.AccessDeniedException) as denied:
        scene.ask(operation, caller=scene.machine.other, **fields)
    assert scene.old.key_material_id not in denied.value.message


def test_the_current_material_and_unknown_ids_are_refused(scene):
    with pytest.raises(errors.KMSInvalidStateException, match=r"is current\. Rotate the key first"):
        scene.disable(scene.new.key_material_id, accept_recent_use=True)
    for switch in (scene.disable, scene.enable):
        with pytest.raises(errors.NotFoundException, match=f"has no key material {UNKNOWN_ID}"):
            switch(UNKNOWN_ID)
        with pytest.raises(errors.UnsupportedOperationException, match="key spec is HMAC_256"):
            switch(key=scene.key("HMAC_256"))


def test_a_deny_of_disable_key_or_enable_key_holds_and_hides_the_findings(scene):
    scene.report(scene.old.key_material_id)
    text = policy(allow("kms:*", ACCOUNT), deny(["kms:DisableKey", "kms:EnableKey"], "*"))
    scene.ask("PutKeyPolicy", key_id=scene.id, policy=text)
    for switch in (scene.disable, scene.enable):
        with pytest.raises(errors.AccessDeniedException):
            switch()


def test_a_proposer_that_has_not_seen_the_key_is_told_to_retry(scene):
    command = DisableKeyMaterial(scene.id, bytes.fromhex(scene.old.key_material_id), False, None)
    assert scene.machine.code(command) == "DependencyTimeoutException"


@pytest.mark.parametrize("operation", ["DisableKey", "ScheduleKeyDeletion"])
def test_it_works_on_an_unusable_key(scene, operation):
    scene.ask(operation, key_id=scene.id)
    scene.disable()
    assert scene.listed().materials[0].disabled_date


def test_it_exceeds_the_quota_but_is_counted(scene):
    for _ in range(12):
        scene.ask("RotateKeyOnDemand", key_id=scene.id)
    scene.machine.ok(CountKeys(), caller=scene.machine.region_speaks)
    used = load_account(scene.machine.state, ACCOUNT).bytes_used
    scene.machine.ok(SetAccountQuota(ACCOUNT, None, None, used))
    for one in scene.listed().materials[:-1]:
        scene.disable(one.key_material_id)
    assert load_account(scene.machine.state, ACCOUNT).bytes_used > used


def test_pending_material_that_a_theft_has_exposed_never_becomes_current(scene):
    key, machine = scene.key(origin="EXTERNAL"), scene.machine
    scene.put(key, b"a" * 32)
    scene.put(key, b"b" * 32, **NEW)
    machine.pass_time(1)
    put_theft(machine.state, TheftRecord(1, machine.time, "operator", contained_index=1, contained=machine.time))
    with pytest.raises(errors.KMSInvalidStateException, match="a theft has exposed it"):
        scene.ask("RotateKeyOnDemand", key_id=key)


def test_pending_imported_material_can_be_disabled_and_then_never_becomes_current(scene):
    key = scene.key(origin="EXTERNAL")
    first = scene.put(key, b"a" * 32).key_material_id
    second = scene.put(key, b"b" * 32, **NEW).key_material_id
    old = scene.data_key(key)
    scene.disable(second, key)
    with pytest.raises(errors.KMSInvalidStateException, match="is pending rotation, but is disabled"):
        scene.ask("RotateKeyOnDemand", key_id=key)
    scene.enable(second, key)
    scene.ask("RotateKeyOnDemand", key_id=key)
    scene.disable(first, key)
    scene.ask("DeleteImportedKeyMaterial", key_id=key, key_material_id=first)
    assert scene.listed(key).materials[0].import_state == "PENDING_IMPORT"
    scene.put(key, b"a" * 32, key_material_id=first)
    assert not scene.decrypts(old)


def test_material_of_a_rotation_in_progress_is_refused(scene):
    key = scene.machine.key(scene.id)
    first, second = key.backing_keys
    waiting = replace(key, backing_keys=(first, replace(second, held=True)), current_id=first.id)
    store(scene.machine.state, Table.KEYS, key_row(key.key_id), waiting)
    with pytest.raises(errors.KMSInvalidStateException, match="is about to become current"):
        scene.disable(scene.new.key_material_id)


# Recent use


@pytest.mark.parametrize("is_reported", [True, False])
def test_a_use_in_the_last_week_must_be_accepted(scene, is_reported):
    if is_reported:
        scene.report(scene.old.key_material_id)
    else:
        use = (scene.machine.time, "Decrypt", "", ACCOUNT, 1)
        scene.context.uses.note_material(scene.machine.arn(scene.id), scene.old.key_material_id, use)
    scene.machine.pass_time(7 * DAY_S - 1)
    old, new = scene.listed().materials
    assert (old.last_use.operation, old.needs_acceptance, new.last_use) == ("Decrypt", True, None)
    with pytest.raises(errors.ConflictException, match=r"was used at \d{4}-.*AcceptRecentUse"):
        scene.disable()
    scene.disable(accept_recent_use=True)
    scene.disable()  # A repetition has nothing to accept.
    scene.enable()
    scene.machine.pass_time(1)
    scene.disable()


def upgrade(scene):
    scene.machine.apply_payload(encode_version(KNOWN.newest), EntryKind.VERSION)


def take_back(scene):
    material = ReturnedMaterial(scene.machine.next_backing_key(), 1, RotationType.AUTOMATIC)
    kind, rest = ("SYMMETRIC_DEFAULT", "ENCRYPT_DECRYPT"), (1, b"", "", None, (), (), None, None)
    fields = dict(zip(TakeBackKey.__struct_fields__[7:], rest, strict=True))
    body = TakeBackKey(
        scene.id, ACCOUNT, *kind, (material,), only_materials=True, current=material.backing.id, **fields
    )
    scene.machine.ok(body)
    return key_material_id(scene.id, material.backing.id)


@pytest.mark.parametrize("event", [upgrade, Scene.restore, take_back])
def test_material_whose_uses_were_not_tracked_does_not_pass_for_unused(event):
    scene = Scene(IdentityMachine(version=7) if event is upgrade else None)
    assert (scene.listed().untracked_until is None) == (event is not upgrade)
    scene.machine.pass_time(30 * DAY_S)
    scene.key()  # The region's clock advances with a command.
    event(scene)
    scene.context.clear()
    listed = scene.listed()
    assert (listed.untracked_until, listed.materials[0].needs_acceptance) == (scene.machine.time / 1e9, True)
    with pytest.raises(errors.ConflictException, match="only tracked since"):
        scene.disable()
    scene.machine.pass_time(7 * DAY_S)
    scene.disable()
    assert scene.listed(scene.key()).untracked_until is None


def test_a_key_has_a_bounded_number_of_last_uses_which_vanish_with_it(scene):
    for number in range(UNSTORED_MATERIALS_MAX + 10):
        scene.report(f"{number:064x}")
    assert len(scene.machine.rows()[Table.KEY_USES]) == UNSTORED_MATERIALS_MAX + 2
    scene.ask("ScheduleKeyDeletion", key_id=scene.id, pending_window_in_days=7)
    scene.machine.pass_time(8 * DAY_S)
    deletion = CompleteKeyDeletion(scene.id, scene.machine.key(scene.id).deletion_at)
    scene.machine.ok(deletion, caller=scene.machine.region_speaks)
    scene.report(scene.old.key_material_id)
    assert Table.KEY_USES not in scene.machine.rows()


def test_a_correction_of_time_leaves_no_use_in_the_future(scene):
    scene.machine.pass_time(400 * DAY_S, running=False)
    scene.report(scene.old.key_material_id)
    scene.machine.pass_time(-400 * DAY_S, running=False)
    scene.machine.ok(CorrectTime(scene.machine.time), caller=scene.machine.region_speaks)
    while needs_sweep(scene.machine.state):
        scene.machine.ok(Tick(), caller=scene.machine.region_speaks)
    assert scene.listed().materials[0].last_use.timestamp == scene.machine.time // 10**9


def test_an_older_region_stores_no_materials_use():
    scene = Scene(IdentityMachine(version=7))
    scene.report(scene.old.key_material_id)
    assert Table.KEY_USES not in scene.machine.rows()


# After a restore

ENCRYPTIONS = {
    "Encrypt": {"plaintext": b"x"},
    "GenerateDataKey": {"number_of_bytes": 8},
    "GenerateDataKeyWithoutPlaintext": {"number_of_bytes": 8},
    "GenerateDataKeyPair": {"key_pair_spec": "ECC_NIST_P256"},
    "GenerateDataKeyPairWithoutPlaintext": {"key_pair_spec": "ECC_NIST_P256"},
}


@pytest.mark.parametrize("dry_run", [None, True])
def test_a_key_whose_current_material_is_disabled_encrypts_nothing_until_it_is_rotated(scene, dry_run):
    scene.restore()
    assert scene.replay(scene.new.key_material_id)
    requests = {name: fields | {"key_id": scene.id} for name, fields in ENCRYPTIONS.items()}
    requests["ReEncrypt"] = {"ciphertext_blob": scene.old.ciphertext_blob, "destination_key_id": scene.id}
    for operation, fields in requests.items():
        with pytest.raises(errors.KMSInvalidStateException, match="encrypts nothing until it is rotated"):
            scene.ask(operation, dry_run=dry_run, **fields)
    assert (scene.decrypts(scene.old), scene.decrypts(scene.new)) == (True, False)
    scene.ask("RotateKeyOnDemand", key_id=scene.id)
    assert scene.decrypts(scene.data_key())


def test_a_replay_stores_material_that_the_key_lacks(scene):
    scene.restore()
    assert scene.replay(UNKNOWN_ID, BY_OPERATOR)
    take_back(scene)
    scene.context.clear()
    absent = scene.listed().materials[-1]
    assert (absent.key_material_id, absent.key_material_state, absent.disabled_by_operator) == (
        UNKNOWN_ID,
        "ABSENT",
        True,
    )
    assert scene.replay(UNKNOWN_ID), "the owner's decision outranks the operator's"
    assert not scene.replay(UNKNOWN_ID, BY_OPERATOR)
    scene.enable(UNKNOWN_ID)
    assert len(scene.listed().materials) == 3


def test_a_replay_refuses_a_malformed_id_and_an_endless_list(scene):
    scene.restore()
    step = revocation(Revocation.DISABLE_KEY_MATERIAL, scene.id)
    assert scene.machine.code(replace(step, name="AB" * 32)) == "ValidationException"
    for number in range(UNSTORED_MATERIALS_MAX + 2):
        scene.machine.ok(replace(step, name=f"{number:064x}"))
    assert scene.machine.code(replace(step, name="f" * 64)) == "LimitExceededException"
