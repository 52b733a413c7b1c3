"""The checker of disabled material, on histories that are known to be good or bad."""

import pytest

from keycluster.cluster.crypto.blob import RANDOM_BYTES, BlobKey
from keycluster.simulations.checkers.history import History, failed, ok, refused, unknown
from keycluster.simulations.checkers.materials import MATERIAL_DISABLED, check_materials, material_of
from tests.support.key_machine import key_id_of

KEY = key_id_of(1)
BLOB = BlobKey(KEY, bytes(16), bytes(32)).encrypt(b"x", b"", bytes(RANDOM_BYTES))
WRITE = {"KeyMaterialId": material_of(BLOB)}
CALLS = {
    "disable": ("DisableKeyMaterial", WRITE, ok({})),
    "disable?": ("DisableKeyMaterial", WRITE, unknown()),
    "enable": ("EnableKeyMaterial", WRITE, ok({})),
    "enable?": ("EnableKeyMaterial", WRITE, unknown()),
    "enable-failed": ("EnableKeyMaterial", WRITE, failed()),
    "decrypts": ("Decrypt", {"CiphertextBlob": BLOB}, ok({})),
    "encrypts": ("Encrypt", {}, ok({"CiphertextBlob": BLOB})),
    "refused": ("Decrypt", {"CiphertextBlob": BLOB}, refused(MATERIAL_DISABLED)),
}


@pytest.mark.parametrize(
    ("calls", "failures"),
    [
        ("decrypts disable refused enable decrypts", 0),
        ("disable? decrypts refused enable refused", 0),
        ("enable? disable decrypts refused", 0),
        ("disable decrypts encrypts", 2),
        ("disable enable-failed decrypts", 1),
        ("refused disable enable refused", 2),
    ],
)
def test_calls_one_after_the_other(calls, failures):
    history = History()
    for operation, arguments, outcome in map(CALLS.get, calls.split()):
        history.end(history.begin(0, "c", operation, KEY, arguments), 0, outcome)
    assert len(check_materials(history.calls)) == failures
