"""A key with imported material through any order of imports, deletions, switches and expiries, against a model."""

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from keycluster.cluster.schema.keys.imports import DeleteExpiredKeyMaterial
from keycluster.cluster.schema.region.clock import Tick
from keycluster.cluster.types import SECOND, KeyId
from keycluster.cluster.wire.errors import KmsError
from tests.support.key_material import material_of, wrap
from tests.support.kinds_region import KindsRegion
from tests.support.usual_requests import SYMMETRIC

INVALID_STATE = "KMSInvalidStateException"
MINUTES = st.sampled_from([1, 2, 5])  # All steps together stay within the day of the one import token.


class ImportedKey(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.region = KindsRegion()
        self.key = KeyId(self.region.key(origin="EXTERNAL"))
        self.parameters = self.region.parameters(self.key)
        self.first: int | None = None
        self.has_material = self.is_disabled = self.is_doomed = False
        self.minutes_left: int | None = None
        self.blob = b""

    @property
    def state(self) -> str:
        if self.is_doomed:
            return "PendingDeletion"
        if not self.has_material:
            return "PendingImport"
        return "Disabled" if self.is_disabled else "Enabled"

    def succeeds(self, operation: str, refusal: str, **members: object) -> bool:
        """Asserts that the operation fails with this error code, or succeeds if the code is empty."""
        try:
            self.region.ask(operation, key_id=self.key, **members)
            code = ""
        except KmsError as error:
            code = error.code
        assert code == refusal
        return not code

    @rule(number=st.sampled_from([0, 0, 1]), minutes=st.none() | MINUTES)
    def put(self, number: int, minutes: int | None) -> None:
        is_other = self.first not in (None, number)
        refusal = INVALID_STATE if self.is_doomed else "IncorrectKeyMaterialException" if is_other else ""
        members = {
            "import_token": self.parameters.import_token,
            "encrypted_key_material": wrap(material_of(SYMMETRIC, number), self.parameters.public_key),
            "expiration_model": "KEY_MATERIAL_EXPIRES" if minutes else "KEY_MATERIAL_DOES_NOT_EXPIRE",
            "valid_to": minutes and self.region.machine.time / SECOND + 60 * minutes,
        }
        if self.succeeds("ImportKeyMaterial", refusal, **members):
            self.is_disabled &= self.has_material
            self.first, self.has_material, self.minutes_left = number, True, minutes

    @rule()
    def delete_material(self) -> None:
        self.succeeds("DeleteImportedKeyMaterial", "")
        self.has_material, self.minutes_left = False, None
        assert not any(backing.token for backing in self.region.machine.key(self.key).backing_keys)

    @rule(on=st.booleans())
    def switch(self, on: bool) -> None:
        if self.succeeds("EnableKey" if on else "DisableKey", INVALID_STATE if "Pending" in self.state else ""):
            self.is_disabled = not on

    @rule()
    def schedule_or_cancel_deletion(self) -> None:
        self.succeeds("CancelKeyDeletion" if self.is_doomed else "ScheduleKeyDeletion", "")
        self.is_doomed, self.is_disabled = not self.is_doomed, True

    @rule(minutes=MINUTES)
    def wait(self, minutes: int) -> None:
        machine = self.region.machine
        machine.pass_time(60 * minutes)
        machine.ok(Tick(), caller=machine.region_speaks)
        if self.minutes_left is not None:
            self.minutes_left -= minutes
            self.has_material = self.minutes_left > 0

    @rule()
    def erase_what_has_expired(self) -> None:
        """The leader may propose this at any time, since it never erases valid material."""
        machine = self.region.machine
        outcome = machine.apply(DeleteExpiredKeyMaterial(self.key), caller=machine.region_speaks)
        self.region.context.clear()
        has_expired = self.minutes_left is not None and self.minutes_left <= 0
        assert outcome.error_code == (None if has_expired else INVALID_STATE)
        if has_expired:
            self.minutes_left = None

    @invariant()
    def is_in_the_models_state_and_opens_its_first_blob_only_when_enabled(self) -> None:
        assert self.region.describe(self.key).key_state == self.state
        if self.state == "Enabled" and not self.blob:
            self.blob = self.region.ask("Encrypt", key_id=self.key, plaintext=b"first").ciphertext_blob
        if self.blob:
            refusal = {"Enabled": "", "Disabled": "DisabledException"}.get(self.state, INVALID_STATE)
            self.succeeds("Decrypt", refusal, ciphertext_blob=self.blob)


TestImportedKey = pytest.mark.slow(ImportedKey.TestCase)
TestImportedKey.settings = settings(max_examples=30, stateful_step_count=25, deadline=None)
