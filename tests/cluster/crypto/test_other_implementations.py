"""Each pair of key spec and algorithm, both ways between the handlers and another implementation.

That is OpenSSL's command wherever its version 3.0 can do the work. It knows neither ML-DSA nor ML-KEM, and no AES-GCM
for the blobs of symmetric keys: there it is the noble libraries for JavaScript, which are installed on first use.
"""

import hashlib
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from keycluster.cluster import key_specs
from keycluster.cluster.crypto.key_pairs import message_types
from keycluster.cluster.key_specs import DIGEST, EXTERNAL_MU, KEY_SPECS, RAW, Family, KeySpec
from tests.support.cluster.crypto.pairs import PAIRS, KnownKey, Pair, digest_name
from tests.support.key_material import material_of
from tests.support.kinds_region import KindsRegion
from tests.support.region.installed import INSTALL_S_MAX, NPM, installed

RUN_S_MAX = 60
BY_NOBLE = (Family.AES, Family.ML_DSA, Family.ML_KEM)
MESSAGE = bytes(range(256)) * 16  # The longest that KMS takes.
ALTERED = MESSAGE[:-1] + b"\0"
DATA_KEY_PAIRS = [spec for spec in KEY_SPECS.values() if spec.is_pair]
NIST_ALGORITHMS = bytes.fromhex("060960864801650304")
LATTICES = {
    "ML_DSA_44": ("0311", 32, 1312),
    "ML_DSA_65": ("0312", 32, 1952),
    "ML_DSA_87": ("0313", 32, 2592),
    "ML_KEM_768": ("0402", 64, 1184),
    "ML_KEM_1024": ("0403", 64, 1568),
}
"""The end of each spec's object identifier, and the sizes of its seed and public key in bytes."""

pytestmark = pytest.mark.timeout(INSTALL_S_MAX + 2 * RUN_S_MAX)


class OpenSsl:
    def __init__(self, folder: Path) -> None:
        if shutil.which("openssl") is None:
            pytest.skip("there is no openssl on this machine")
        self._folder = folder

    def run(self, words: str, **files: bytes) -> subprocess.CompletedProcess[bytes]:
        for name, content in files.items():
            (self._folder / name).write_bytes(content)
        command = ["openssl", *words.split()]
        return subprocess.run(command, cwd=self._folder, capture_output=True, timeout=RUN_S_MAX, check=False)

    def __call__(self, words: str, **files: bytes) -> bytes:
        done = self.run(words, **files)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def public(self, private: bytes) -> bytes:
        """`pkcs8` takes no other format."""
        pem = self("pkcs8 -nocrypt -inform der -in private", private=private)
        return self("pkey -in pem -pubout -outform der", pem=pem)


@pytest.fixture
def openssl(tmp_path: Path) -> OpenSsl:
    return OpenSsl(tmp_path)


def noble(spec: KeySpec, function: str, *values: bytes) -> list[bytes]:
    command = ["node", "answer.js", spec.name, function, *(value.hex() for value in values)]
    printed = subprocess.check_output(command, cwd=installed("noble", NPM), timeout=RUN_S_MAX, text=True)
    return [bytes.fromhex(word) for word in printed.split()]


def der(tag: int, *parts: bytes) -> bytes:
    """Supports only contents of less than 128 bytes or at least 256 bytes."""
    content = b"".join(parts)
    length = bytes([len(content)]) if len(content) < 128 else b"\x82" + len(content).to_bytes(2)
    return bytes([tag]) + length + content


def bare(spec: KeySpec, private: bytes, public: bytes) -> tuple[bytes, bytes]:
    """The seed and the public key, as noble takes them. It reads no DER, so their wrappings are checked here."""
    ending, seed_bytes, public_bytes = LATTICES[spec.name]
    algorithm, seed, key = (
        der(0x30, NIST_ALGORITHMS, bytes.fromhex(ending)),
        private[-seed_bytes:],
        public[-public_bytes:],
    )
    assert private == der(0x30, der(0x02, b"\0"), algorithm, der(0x04, der(0x80, seed)))
    assert public == der(0x30, algorithm, der(0x03, b"\0", key))
    return seed, key


def sign_with_openssl(key: KnownKey, openssl: OpenSsl) -> set[str]:
    """OpenSSL always gets the full message, so this also checks the meaning of DIGEST."""
    spec, _, algorithm = key.pair
    options, forms = "-keyform der -rawin -in message", {RAW: lambda message: message}
    if spec.family is not Family.EDWARDS:
        options += f" -digest {digest_name(algorithm)}"
        forms[DIGEST] = lambda message: hashlib.new(digest_name(algorithm), message).digest()
    if "PSS" in algorithm:
        options += " -pkeyopt rsa_padding_mode:pss -pkeyopt rsa_pss_saltlen:digest"
    theirs = openssl(f"pkeyutl -sign -inkey private {options}", private=key.material, message=MESSAGE)
    verify = f"pkeyutl -verify -pubin -inkey public -sigfile signature {options}"
    for message_type, form in forms.items():
        openssl(verify, public=key.public, message=MESSAGE, signature=key.sign(form(MESSAGE), message_type))
        assert key.verifies(form(MESSAGE), message_type, theirs)
        assert not key.verifies(form(ALTERED), message_type, theirs)
    assert b"Failure" in openssl.run(verify, message=ALTERED).stdout
    return set(forms)


def sign_with_noble(key: KnownKey) -> set[str]:
    spec = key.pair.spec
    seed, public = bare(spec, key.material, key.public)
    # FIPS 204, algorithms 2 and 7, with an empty context.
    mu = hashlib.shake_256(hashlib.shake_256(public).digest(64) + b"\0\0" + MESSAGE).digest(64)
    forms = {RAW: (MESSAGE, ""), EXTERNAL_MU: (mu, "_mu")}
    for message_type, (message, ending) in forms.items():
        ours, (theirs,) = key.sign(message, message_type), noble(spec, f"sign{ending}", seed, message)
        for other_type, (other, other_ending) in forms.items():
            assert noble(spec, f"verify{other_ending}", public, other, ours) == [b"\1"]
            assert key.verifies(other, other_type, theirs)
        assert not key.verifies(message[::-1], message_type, theirs)
    assert noble(spec, "verify", public, ALTERED, ours) == [b"\0"]
    return set(forms)


def signatures(key: KnownKey, openssl: OpenSsl) -> None:
    spec, _, algorithm = key.pair
    tried = sign_with_noble(key) if spec.family in BY_NOBLE else sign_with_openssl(key, openssl)
    assert tried == set(message_types(spec, algorithm))


def macs(key: KnownKey, openssl: OpenSsl) -> None:
    options = f"-digest {digest_name(key.pair.algorithm)} -macopt hexkey:{key.material.hex()}"
    theirs = openssl(f"mac {options} -binary -in message HMAC", message=MESSAGE)
    assert key.mac(MESSAGE) == theirs
    assert key.verifies_mac(MESSAGE, theirs)
    assert not key.verifies_mac(ALTERED, theirs)


def ciphertexts(key: KnownKey, openssl: OpenSsl) -> None:
    spec, _, algorithm = key.pair
    if spec.family is Family.AES:
        ours = key.encrypt(MESSAGE)
        assert noble(spec, "decrypt", key.material, ours) == [MESSAGE]
        names_the_key = ours[:35]
        assert key.decrypt(*noble(spec, "encrypt", key.material, names_the_key, ALTERED)) == ALTERED
        return
    digest = digest_name(algorithm)
    longest = os.urandom(spec.size // 8 - 2 * hashlib.new(digest).digest_size - 2)
    oaep = f"-keyform der -pkeyopt rsa_padding_mode:oaep -pkeyopt rsa_oaep_md:{digest} -pkeyopt rsa_mgf1_md:{digest}"
    ours = key.encrypt(longest)
    assert openssl(f"pkeyutl -decrypt -inkey private -in ours {oaep}", private=key.material, ours=ours) == longest
    theirs = openssl(f"pkeyutl -encrypt -pubin -inkey public -in plain {oaep}", public=key.public, plain=longest)
    assert key.decrypt(theirs) == longest


def agreements(key: KnownKey, openssl: OpenSsl) -> None:
    """Each side has its own private key and the other's public one."""
    peer = openssl(f"genpkey -algorithm ec -pkeyopt ec_paramgen_curve:P-{key.pair.spec.size}")
    theirs = openssl("pkeyutl -derive -inkey peer -peerkey public -peerform der", peer=peer, public=key.public)
    assert key.agree(openssl("pkey -in peer -pubout -outform der")) == theirs


def encapsulations(key: KnownKey, openssl: OpenSsl) -> None:
    """An altered ciphertext gives both sides the same other secret."""
    spec, _, algorithm = key.pair
    seed, public = bare(spec, key.material, key.public)
    ours = key.ask("Encapsulate", encapsulation_algorithm=algorithm)
    assert noble(spec, "decapsulate", seed, ours.shared_secret_ciphertext_blob) == [ours.shared_secret]
    secret, theirs = noble(spec, "encapsulate", public)
    assert key.decapsulate(theirs) == secret
    assert noble(spec, "decapsulate", seed, theirs[::-1]) == [key.decapsulate(theirs[::-1])] != [secret]


BOTH_WAYS = {
    key_specs.SIGN_VERIFY: signatures,
    key_specs.GENERATE_VERIFY_MAC: macs,
    key_specs.ENCRYPT_DECRYPT: ciphertexts,
    key_specs.KEY_AGREEMENT: agreements,
    key_specs.ENCAPSULATE_DECAPSULATE: encapsulations,
}


def case(value: object, spec: KeySpec, name: str) -> object:
    """Cases that need noble run at night, because they install it with npm."""
    return pytest.param(value, id=name, marks=[pytest.mark.nightly] if spec.family in BY_NOBLE else [])


@pytest.mark.slow
@pytest.mark.parametrize("pair", [case(pair, pair.spec, str(pair)) for pair in PAIRS])
def test_each_side_understands_the_other(pair: Pair, openssl: OpenSsl) -> None:
    BOTH_WAYS[pair.usage](KnownKey(KindsRegion(), pair, material_of(pair.spec.name, 1)), openssl)


@pytest.mark.parametrize("spec", [case(spec, spec, spec.name) for spec in DATA_KEY_PAIRS])
@pytest.mark.parametrize("operation", ["GenerateDataKeyPair", "GenerateDataKeyPairWithoutPlaintext"])
def test_the_other_side_finds_a_data_key_pairs_public_key_in_its_private_one(
    operation: str, spec: KeySpec, openssl: OpenSsl
) -> None:
    region = KindsRegion()
    made = region.ask(operation, key_id=region.key(), key_pair_spec=spec.name)
    private = region.ask("Decrypt", ciphertext_blob=made.private_key_ciphertext_blob).plaintext
    assert getattr(made, "private_key_plaintext", private) == private
    if spec.family in BY_NOBLE:
        seed, public = bare(spec, private, made.public_key)
        assert noble(spec, "public", seed) == [public]
    else:
        assert openssl.public(private) == made.public_key


def test_every_usage_has_its_check() -> None:
    assert {pair.usage for pair in PAIRS} == set(BOTH_WAYS)
    by_noble = sum(pair.spec.family in BY_NOBLE for pair in PAIRS)
    types = sum(len(message_types(spec, name)) for spec, usage, name in PAIRS if usage == key_specs.SIGN_VERIFY)
    print(f"\n{len(PAIRS)} pairs: {len(PAIRS) - by_noble} with OpenSSL, {by_noble} with noble")
    print(f"{types} kinds of signatures by pair and message type; {len(DATA_KEY_PAIRS)} specs of data key pairs")
