"""KMS keys work as `cryptography` private keys: OpenSSL and PyJWT verify their signatures."""

import copy
import pickle
import shutil
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from functools import cache

import jwt
import pytest
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.padding import MGF1, OAEP, PSS, PKCS1v15
from cryptography.hazmat.primitives.asymmetric.utils import NoDigestInfo, Prehashed
from cryptography.hazmat.primitives.hashes import SHA1, SHA3_256, SHA256, SHA384, SHA512, Hash
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from keycluster import KeyClient, SyncKeyClient, errors, load_private_key
from keycluster.testing import local_region

RSA, ED25519, K256 = "RSA_2048", "ECC_NIST_EDWARDS25519", "ECC_SECG_P256K1"
P256, P384, P521 = "ECC_NIST_P256", "ECC_NIST_P384", "ECC_NIST_P521"
SIGN, DECRYPT, AGREE = "SIGN_VERIFY", "ENCRYPT_DECRYPT", "KEY_AGREEMENT"
ECDSA = ec.ECDSA(SHA256())


@pytest.fixture(scope="module")
def region():
    with local_region() as region:
        yield region


@pytest.fixture(scope="module")
def client(region):
    with SyncKeyClient(region.endpoints, timeout=60) as client:
        yield client


def create(client, spec, usage=SIGN):
    return client.create_key(key_spec=spec, key_usage=usage).key_metadata.arn


@pytest.fixture(scope="module")
def key_of(client):
    return cache(lambda spec, usage=SIGN: load_private_key(client, create(client, spec, usage)))


def pss(hash_, salt=PSS.DIGEST_LENGTH):
    return PSS(MGF1(hash_), salt)


def oaep(hash_, mgf_hash=None, label=None):
    return OAEP(MGF1(mgf_hash or hash_), hash_, label)


def peer(curve):
    return ec.generate_private_key(curve).public_key()


@pytest.mark.parametrize(
    ("spec", "algorithm"),
    [
        *((RSA, f"{scheme}{bits}") for scheme in ("RS", "PS") for bits in (256, 384, 512)),
        pytest.param(P256, "ES256", marks=pytest.mark.smoke),
        *[(P384, "ES384"), (P521, "ES512"), (K256, "ES256K"), (ED25519, "EdDSA")],
    ],
)
def test_pyjwt_verifies_a_token_with_only_the_public_key(key_of, spec, algorithm):
    key = key_of(spec)
    claims = {"sub": "x" * (100 if spec == ED25519 else 100_000)}
    pem = key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    assert jwt.decode(jwt.encode(claims, jwt.Key.load(key, algorithm)), jwt.Key.load(pem, algorithm)) == claims


@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs the command openssl")
@pytest.mark.parametrize(
    ("spec", "hash_", "padding"),
    [
        *[(RSA, SHA256(), None), ("RSA_3072", SHA384(), pss(SHA384())), ("RSA_4096", SHA512(), pss(SHA512(), 64))],
        *[(P256, SHA256(), None), (P384, SHA384(), None), (P521, SHA512(), None), (K256, SHA256(), None)],
        (ED25519, None, None),
    ],
)
def test_openssl_verifies_certificates_requests_and_revocation_lists(key_of, tmp_path, spec, hash_, padding):
    key, now = key_of(spec), datetime.now(UTC)
    ca, leaf = map(x509.Name.from_rfc4514_string, ("CN=ca", "CN=leaf"))
    validity = now - timedelta(1), now + timedelta(1)
    revoked = [x509.RevokedCertificateBuilder(serial, now).build() for serial in range(3, 50 if hash_ is None else 999)]
    builders = {
        "ca": x509.CertificateBuilder(ca, ca, key.public_key(), 1, *validity).add_extension(
            x509.BasicConstraints(True, None), True
        ),
        "good": x509.CertificateBuilder(ca, leaf, peer(ec.SECP256R1()), 2, *validity),
        "revoked": x509.CertificateBuilder(ca, leaf, peer(ec.SECP256R1()), 3, *validity),
        "crl": x509.CertificateRevocationListBuilder(ca, *validity, revoked_certificates=revoked),
        "csr": x509.CertificateSigningRequestBuilder(leaf),
    }
    for name, builder in builders.items():
        (tmp_path / name).write_bytes(builder.sign(key, hash_, rsa_padding=padding).public_bytes(Encoding.PEM))

    def openssl(command):
        done = subprocess.run(["openssl", *command.split()], cwd=tmp_path, capture_output=True, text=True, check=False)
        return done.stdout + done.stderr

    verify = "verify -check_ss_sig -CAfile ca -crl_check -CRLfile crl"
    assert openssl(f"{verify} good") == "good: OK\n"
    assert "certificate revoked" in openssl(f"{verify} revoked")
    assert "verify OK" in openssl("req -verify -noout -in csr")


@pytest.mark.parametrize("message", [b"", bytearray(b"m"), memoryview(bytes(5_000_000))], ids=len)
@pytest.mark.parametrize(
    ("spec", "parameters"),
    [(RSA, lambda h: (PKCS1v15(), h)), (RSA, lambda h: (pss(SHA256()), h)), (P256, lambda h: (ec.ECDSA(h),))],
)
def test_a_message_of_any_size_or_its_digest_is_signed(key_of, spec, parameters, message):
    key, digest = key_of(spec), Hash(SHA256())
    digest.update(message)
    for data, hashing in ((message, SHA256()), (digest.finalize(), Prehashed(SHA256()))):
        key.public_key().verify(key.sign(data, *parameters(hashing)), message, *parameters(SHA256()))


@pytest.mark.parametrize("size", [1, 4096])
def test_ed25519_signs_up_to_its_limit(key_of, size):
    key_of(ED25519).public_key().verify(key_of(ED25519).sign(bytearray(size)), bytes(size))


@pytest.mark.parametrize("hash_", [SHA1(), SHA256()])
@pytest.mark.parametrize("plaintext", [b"s", bytes(190)], ids=len)
def test_rsa_decrypts(key_of, hash_, plaintext):
    key = key_of(RSA, DECRYPT)
    assert key.decrypt(key.public_key().encrypt(plaintext, oaep(hash_)), oaep(hash_)) == plaintext


def test_an_empty_plaintext_is_refused(key_of):
    key = key_of(RSA, DECRYPT)
    with pytest.raises(ValueError, match="empty plaintext"):
        key.decrypt(key.public_key().encrypt(b"", oaep(SHA256())), oaep(SHA256()))


@pytest.mark.parametrize("spec", [P256, P384, P521])
def test_both_sides_of_ecdh_agree(key_of, spec):
    key = key_of(spec, AGREE)
    other = ec.generate_private_key(key.curve)
    assert key.key_size == other.key_size
    assert key.exchange(ec.ECDH(), other.public_key()) == other.exchange(ec.ECDH(), key.public_key())


REFUSALS = {
    UnsupportedAlgorithm: {
        "PSS.DIGEST_LENGTH or 32": (RSA, SIGN, "sign", b"m", pss(SHA256(), PSS.MAX_LENGTH), SHA256()),
        "PSS.DIGEST_LENGTH or 48": (RSA, SIGN, "sign", bytes(48), pss(SHA384(), 32), Prehashed(SHA384())),
        "same hash as the padding, here sha256": (RSA, SIGN, "sign", b"m", pss(SHA1()), SHA256()),
        "or hashes.SHA512(), not with sha1": (RSA, SIGN, "sign", b"m", PKCS1v15(), SHA1()),
        "not with NoDigestInfo": (RSA, SIGN, "sign", b"m", PKCS1v15(), NoDigestInfo()),
        "PKCS1v15 or PSS, not with OAEP": (RSA, SIGN, "sign", b"m", oaep(SHA256()), SHA256()),
        "not with sha3-256": (P256, SIGN, "sign", bytes(32), ec.ECDSA(Prehashed(SHA3_256()))),
        "only with hashes.SHA384(), not with sha256": (P384, SIGN, "sign", b"m", ECDSA),
        "deterministic": (P256, SIGN, "sign", b"m", ec.ECDSA(SHA256(), deterministic_signing=True)),
        "pass ec.ECDSA(hash), not SHA256": (P256, SIGN, "sign", b"m", SHA256()),
        "but KEY has KEY_AGREEMENT": (P256, AGREE, "sign", b"m", ECDSA),
        "but KEY has ENCRYPT_DECRYPT": (RSA, DECRYPT, "sign", b"m", PKCS1v15(), SHA256()),
        "usage ENCRYPT_DECRYPT": (RSA, SIGN, "decrypt", bytes(256), oaep(SHA256())),
        "usage KEY_AGREEMENT": (P256, SIGN, "exchange", ec.ECDH(), peer(ec.SECP256R1())),
        "pass ec.ECDH()": (P256, AGREE, "exchange", ECDSA, peer(ec.SECP256R1())),
        "OAEP, not with PKCS1v15": (RSA, DECRYPT, "decrypt", bytes(256), PKCS1v15()),
        "not with sha512": (RSA, DECRYPT, "decrypt", bytes(256), oaep(SHA512())),
        "MGF1 with the same hash": (RSA, DECRYPT, "decrypt", bytes(256), oaep(SHA256(), SHA1())),
        "label": (RSA, DECRYPT, "decrypt", bytes(256), oaep(SHA256(), label=b"l")),
    },
    ValueError: {
        "1 to 4,096 bytes with Ed25519, not 4,097": (ED25519, SIGN, "sign", bytes(4097)),
        "with Ed25519, not 0": (ED25519, SIGN, "sign", b""),
        "has 32 bytes, not 31": (P256, SIGN, "sign", bytes(31), ec.ECDSA(Prehashed(SHA256()))),
        "has 256 bytes, not 0": (RSA, DECRYPT, "decrypt", b"", oaep(SHA256())),
        "damaged": (RSA, DECRYPT, "decrypt", bytes(256), oaep(SHA256())),
        "is on secp384r1": (P256, AGREE, "exchange", ec.ECDH(), peer(ec.SECP384R1())),
    },
    TypeError: {
        "data must be bytes, not str": (P256, SIGN, "sign", "m", ECDSA),
        "must be bytes, not int": (ED25519, SIGN, "sign", 5),
        "EllipticCurvePublicKey, not bytes": (P256, AGREE, "exchange", ec.ECDH(), b"key"),
    },
}


@pytest.mark.parametrize(("kind", "message"), [(kind, message) for kind in REFUSALS for message in REFUSALS[kind]])
def test_a_refusal_names_its_cause(key_of, kind, message):
    spec, usage, method, *arguments = REFUSALS[kind][message]
    key = key_of(spec, usage)
    with pytest.raises(kind) as refused:
        getattr(key, method)(*arguments)
    assert message in str(refused.value).replace(key.arn, "KEY")


@pytest.mark.parametrize("spec", [RSA, P256, ED25519])
def test_a_key_can_be_copied_but_not_exported(key_of, spec):
    key = key_of(spec)
    assert copy.copy(key) is copy.deepcopy(key) is key
    assert key.arn in repr(key)
    with pytest.raises(TypeError, match="never leaves the region"):
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, encryption_algorithm=NoEncryption())
    with pytest.raises(TypeError, match="never leaves the region"):
        key.private_bytes_raw() if spec == ED25519 else key.private_numbers()
    with pytest.raises(TypeError, match="pass its ARN"):
        pickle.dumps(key)


def test_other_keys_and_clients_are_refused(client, region):
    with pytest.raises(UnsupportedAlgorithm, match="ML_DSA_44: only RSA, ECC and Ed25519"):
        load_private_key(client, create(client, "ML_DSA_44"))
    with pytest.raises(errors.KmsError, match="has no public key"):
        load_private_key(client, create(client, "SYMMETRIC_DEFAULT", DECRYPT))
    with pytest.raises(TypeError, match="needs a SyncKeyClient, not KeyClient"):
        load_private_key(KeyClient(region.endpoints), "alias/any")


def test_a_key_stays_the_same_when_its_alias_moves_and_stops_when_it_is_disabled(client):
    first, second = create(client, P256), create(client, P256)
    client.create_alias(alias_name="alias/moves", target_key_id=first)
    key = load_private_key(client, "alias/moves")
    client.update_alias(alias_name="alias/moves", target_key_id=second)
    key.public_key().verify(key.sign(b"m", ECDSA), b"m", ECDSA)
    assert (key.arn, load_private_key(client, "alias/moves").arn) == (first, second)
    client.disable_key(key_id=first)
    with pytest.raises(errors.DisabledException):
        key.sign(b"m", ECDSA)


def test_another_account_signs_through_a_grant_until_it_is_revoked(client, region):
    arn = create(client, ED25519)
    with region.new_account() as other, SyncKeyClient(other.endpoints) as theirs:
        grantee = f"arn:aws:iam::{other.account}:root"
        grant = client.create_grant(key_id=arn, grantee_principal=grantee, operations=["GetPublicKey", "Sign"])
        key = load_private_key(theirs, arn, grant_tokens=[grant.grant_token], timeout=30)
        key.public_key().verify(key.sign(b"m"), b"m")
        client.revoke_grant(key_id=arn, grant_id=grant.grant_id)
        with pytest.raises(errors.AccessDeniedException):
            key.sign(b"m")


def test_the_module_is_imported_only_on_use():
    program = (
        "import sys; from keycluster import SyncKeyClient; sys.exit('keycluster.client.private_keys' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
