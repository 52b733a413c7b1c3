"""Every pair of key spec and algorithm, and keys with chosen material behind the real handlers."""

from typing import Any, NamedTuple
from unittest.mock import patch

from keycluster.cluster.crypto.key_pairs import PrivateKey
from keycluster.cluster.key_specs import KEY_SPECS, KeySpec
from keycluster.cluster.wire import errors
from tests.support.key_material import material_of
from tests.support.kinds_region import KindsRegion


class Pair(NamedTuple):
    spec: KeySpec
    usage: str
    algorithm: str

    def __str__(self) -> str:
        return f"{self.spec.name}-{self.algorithm}"


PAIRS = [
    Pair(spec, usage, algorithm)
    for spec in KEY_SPECS.values()
    for usage, algorithms in spec.algorithms.items()
    for algorithm in algorithms
]


class KnownKey:
    """A key whose material the test chooses. A secret is imported; a private key is injected as if generated."""

    def __init__(self, region: KindsRegion, pair: Pair, material: bytes) -> None:
        self.region, self.pair, self.material = region, pair, material
        drawn = material if pair.spec.is_pair else material_of("RSA_2048")
        with patch.object(region.context.entropy, "new_private_key", lambda spec: drawn):
            self.id = region.key(pair.spec.name, pair.usage, origin="AWS_KMS" if pair.spec.is_pair else "EXTERNAL")
            if not pair.spec.is_pair:
                region.put(self.id, material)

    @classmethod
    def of_public(cls, region: KindsRegion, pair: Pair, public: bytes) -> KnownKey:
        """Returns a key that can only verify. Most published signature vectors omit the private key."""
        with patch.object(PrivateKey, "public_der", lambda self: public):
            return cls(region, pair, b"never opened")

    def ask(self, operation: str, **members: Any) -> Any:
        return self.region.ask(operation, key_id=self.id, **members)

    @property
    def public(self) -> bytes:
        return self.ask("GetPublicKey").public_key

    def sign(self, message: bytes, message_type: str) -> bytes:
        algorithm = self.pair.algorithm
        return self.ask("Sign", message=message, message_type=message_type, signing_algorithm=algorithm).signature

    def verifies(self, message: bytes, message_type: str, signature: bytes) -> bool:
        members = {"message": message, "message_type": message_type, "signature": signature}
        try:
            return self.ask("Verify", signing_algorithm=self.pair.algorithm, **members).signature_valid
        except errors.KMSInvalidSignatureException:
            return False

    def mac(self, message: bytes) -> bytes:
        return self.ask("GenerateMac", message=message, mac_algorithm=self.pair.algorithm).mac

    def verifies_mac(self, message: bytes, mac: bytes) -> bool:
        try:
            return self.ask("VerifyMac", message=message, mac=mac, mac_algorithm=self.pair.algorithm).mac_valid
        except errors.KMSInvalidMacException:
            return False

    def encrypt(self, plaintext: bytes) -> bytes:
        return self.ask("Encrypt", plaintext=plaintext, encryption_algorithm=self.pair.algorithm).ciphertext_blob

    def decrypt(self, ciphertext: bytes) -> bytes | None:
        try:
            return self.ask("Decrypt", ciphertext_blob=ciphertext, encryption_algorithm=self.pair.algorithm).plaintext
        except errors.InvalidCiphertextException:
            return None

    def agree(self, peer: bytes) -> bytes | None:
        try:
            return self.ask("DeriveSharedSecret", public_key=peer, key_agreement_algorithm="ECDH").shared_secret
        except errors.ValidationException:
            return None

    def decapsulate(self, ciphertext: bytes) -> bytes:
        members = {"shared_secret_ciphertext_blob": ciphertext, "encapsulation_algorithm": self.pair.algorithm}
        return self.ask("Decapsulate", **members).shared_secret


def digest_name(algorithm: str) -> str:
    """Returns the digest's name in OpenSSL and `hashlib`. Avoids the product's own table, which is under test."""
    return "sha" + algorithm.rpartition("_")[2]
