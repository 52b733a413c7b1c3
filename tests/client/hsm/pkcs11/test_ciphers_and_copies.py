"""CBC, CTR, HMAC, PKCS #1 v1.5 decryption, data objects, lone public keys and copies, over the RPC protocol."""

import hmac
import os

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.padding import PKCS7
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.client.hsm.pkcs11.rpc import Length
from keycluster.cluster.wire.hsm_applications import UserOption
from keycluster.cluster.wire.hsm_mechanisms import CURVE_OIDS, KeyType
from keycluster.cluster.wire.pkcs11 import CKA, CKK, CKM, CKO, CKR
from tests.support.client.pkcs11_application import P256, application
from tests.support.node.hsm.member_processes import member_processes

pytestmark = pytest.mark.slow
MATERIAL, IV = bytes(range(32)), bytes(range(16))
SECRET = {CKA.CLASS: CKO.SECRET_KEY, CKA.VALUE: MATERIAL}
BLOCK_MODES = (CKM.AES_CBC, CKM.AES_CBC_PAD, CKM.AES_CTR)
ROOM = 1 << 20


@pytest.fixture(scope="module")
def members(tmp_path_factory):
    with member_processes(tmp_path_factory.mktemp("members")) as running:
        yield running


@pytest.fixture(scope="module")
def credentials(members):
    return members.cluster.credentials("alice")


@pytest.fixture
def app(credentials):
    with application(credentials) as app:
        yield app


def aes_key(app, session):
    return app.create_object(session, SECRET | {CKA.KEY_TYPE: CKK.AES, CKA.ALLOWED_MECHANISMS: BLOCK_MODES})


def read(app, session, handle, *attributes):
    return app.get_attribute_value(session, handle, list(attributes))[0]


def test_input_of_any_length_in_any_parts_gives_another_implementations_result(app):
    session = app.log_in()
    key = aes_key(app, session)

    def run(function, mechanism, content, cuts):
        getattr(app, f"{function}_init")(session, mechanism, key)
        if not cuts:
            return getattr(app, function)(session, content, ROOM)
        output, update = b"", getattr(app, f"{function}_update")
        for start, end in zip([0, *cuts], [*cuts, None], strict=True):
            output += update(session, content[start:end], update(session, content[start:end], None).value or 1)
        return output + getattr(app, f"{function}_final")(session, 16)

    sizes = st.integers(0, 70) | st.sampled_from([65_536, 65_537, 140_000])

    @settings(max_examples=60, deadline=None)
    @given(st.sampled_from(BLOCK_MODES), sizes, st.lists(sizes, max_size=3).map(sorted))
    def compare(number, size, cuts):
        plaintext = padded = os.urandom(size - size % 16 if number is CKM.AES_CBC else size)
        if number is CKM.AES_CBC_PAD:
            padder = PKCS7(128).padder()
            padded = padder.update(plaintext) + padder.finalize()
        mechanism, mode = ((number, 32, IV), modes.CTR) if number is CKM.AES_CTR else ((number, IV), modes.CBC)
        expected = Cipher(algorithms.AES(MATERIAL), mode(IV)).encryptor().update(padded)
        assert run("encrypt", mechanism, plaintext, cuts) == expected
        assert run("decrypt", mechanism, expected, cuts) == plaintext

    compare()


def test_block_modes_reject_bad_input_and_survive_a_small_buffer(app):
    session = app.log_in()
    key, padded = aes_key(app, session), (CKM.AES_CBC_PAD, IV)
    app.encrypt_init(session, padded, key)
    assert app.encrypt(session, b"secret", 15) == Length(16)
    ciphertext = app.encrypt(session, b"secret", 16)
    app.decrypt_init(session, padded, key)
    assert [app.decrypt(session, ciphertext, size) for size in (None, 5, 6)] == [Length(16), Length(6), b"secret"]
    almost_full = (CKM.AES_CTR, 8, bytes(15) + b"\xfe")
    for code, function, mechanism, content in (
        (CKR.DATA_LEN_RANGE, "encrypt", (CKM.AES_CBC, IV), bytes(17)),
        (CKR.ENCRYPTED_DATA_LEN_RANGE, "decrypt", padded, b""),
        (CKR.ENCRYPTED_DATA_INVALID, "decrypt", padded, bytes(16)),
        (CKR.OK, "encrypt", almost_full, bytes(32)),
        (CKR.DATA_LEN_RANGE, "encrypt", almost_full, bytes(33)),
    ):
        getattr(app, f"{function}_init")(session, mechanism, key)
        assert app.code(function, session, content, 64) is code
    for mechanism in ((CKM.AES_CBC, bytes(8)), (CKM.AES_CTR, 129, IV), (CKM.AES_CTR, 0, IV)):
        assert app.code("encrypt_init", session, mechanism, key) is CKR.MECHANISM_PARAM_INVALID


def test_a_new_aes_key_has_gcm_unless_the_library_was_set_up_for_another_mode(app, credentials):
    with application(credentials, aes_mechanisms=(int(CKM.AES_CBC),)) as other:
        for each, allowed, code in ((app, CKM.AES_GCM, CKR.MECHANISM_INVALID), (other, CKM.AES_CBC, CKR.OK)):
            session = each.log_in()
            key = each.generate_key(session, CKM.AES_KEY_GEN, {CKA.VALUE_LEN: 16})
            assert read(each, session, key, CKA.ALLOWED_MECHANISMS) == [(allowed,)]
            assert each.code("encrypt_init", session, (CKM.AES_CBC, IV), key) is code
    [line] = app.warnings
    assert "allows only CKM_AES_GCM" in line


@pytest.mark.parametrize("is_token", [True, False])
def test_hmac_signs_and_verifies(app, is_token):
    session = app.log_in()
    functions = {CKA.SIGN: True, CKA.VERIFY: True, CKA.TOKEN: is_token}
    key = app.create_object(session, SECRET | functions | {CKA.KEY_TYPE: CKK.GENERIC_SECRET})
    assert read(app, session, key, CKA.VALUE_LEN, CKA.VALUE) == [32, None if is_token else MATERIAL]
    mac = app.signature(session, key, mechanism=CKM.SHA384_HMAC)
    assert mac == hmac.digest(MATERIAL, b"message", "sha384")
    for last, candidate, code in (
        (b"age", mac, CKR.OK),
        (b"", mac, CKR.SIGNATURE_INVALID),
        (b"age", mac[1:], CKR.SIGNATURE_LEN_RANGE),
    ):
        app.verify_init(session, CKM.SHA384_HMAC, key)
        app.verify_update(session, b"mess")
        app.verify_update(session, last)
        assert app.code("verify_final", session, candidate) is code
    generated = app.generate_key(session, CKM.GENERIC_SECRET_KEY_GEN, {CKA.VALUE_LEN: 20, CKA.TOKEN: is_token})
    assert len(app.signature(session, generated, mechanism=CKM.SHA512_HMAC)) == 64
    assert app.code("generate_key", session, CKM.GENERIC_SECRET_KEY_GEN, {CKA.VALUE_LEN: 65}) is CKR.KEY_SIZE_RANGE


def test_pkcs1_decryption_says_what_it_needs(app, members):
    session = app.log_in()
    generate = (session, CKM.RSA_PKCS_KEY_PAIR_GEN, {CKA.MODULUS_BITS: 2048, CKA.TOKEN: True}, {CKA.TOKEN: True})
    public, private = app.generate_key_pair(*generate)
    assert app.code("encrypt_init", session, CKM.RSA_PKCS, public) is CKR.MECHANISM_INVALID
    assert "keycluster hsm user allow alice rsa-pkcs1-decrypt" in app.warnings[-1]
    members.set_option("alice", UserOption.RSA_PKCS1_DECRYPT)
    public, private = app.generate_key_pair(*generate)
    app.encrypt_init(session, CKM.RSA_PKCS, public)
    ciphertext = app.encrypt(session, b"secret", 256)
    app.decrypt_init(session, CKM.RSA_PKCS, private)
    assert app.decrypt(session, ciphertext, 256) == b"secret"


def test_secp256k1_signs_with_its_allowed_mechanism_alone(app):
    session, only = app.log_in(), {CKA.ALLOWED_MECHANISMS: (CKM.ECDSA_SHA256,)}
    curve = {CKA.EC_PARAMS: CURVE_OIDS[KeyType.SECP256K1]}
    public, private = app.generate_key_pair(session, CKM.EC_KEY_PAIR_GEN, curve, only)
    assert read(app, session, private, CKA.EC_PARAMS, CKA.ALLOWED_MECHANISMS) == [*curve.values(), *only.values()]
    app.verify_init(session, CKM.ECDSA_SHA256, public)
    app.verify(session, b"message", app.signature(session, private))
    assert app.code("sign_init", session, CKM.ECDSA, private) is CKR.MECHANISM_INVALID


def test_data_and_a_lone_public_key_outlive_their_process(app, credentials):
    point = (
        ec.generate_private_key(ec.SECP256R1()).public_key().public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)
    )
    kept = {CKA.TOKEN: True, CKA.LABEL: b"kept"}
    data = kept | {CKA.CLASS: CKO.DATA, CKA.PRIVATE: True, CKA.APPLICATION: b"app", CKA.VALUE: bytes(16_384)}
    lone = kept | {
        CKA.CLASS: CKO.PUBLIC_KEY,
        CKA.KEY_TYPE: CKK.EC,
        CKA.EC_PARAMS: P256,
        CKA.EC_POINT: b"\4\x41" + point,
    }
    with application(credentials) as other:
        session = other.log_in()
        handles = [other.create_object(session, template) for template in (data, lone)]
        assert other.code("create_object", session, data | {CKA.VALUE: bytes(16_385)}) is CKR.DEVICE_MEMORY
    assert app.find(app.open_session(0, 4), kept) == handles[1:]
    session = app.log_in()
    assert sorted(app.find(session, kept)) == sorted(handles)
    assert [app.find(session, template) for template in (data, lone)] == [[each] for each in handles]
    assert app.code("set_attribute_value", session, handles[0], {CKA.VALUE: b""}) is CKR.ATTRIBUTE_READ_ONLY
    for handle in handles:
        app.set_attribute_value(session, handle, {CKA.LABEL: b"renamed"})
        assert app.find(session, {CKA.LABEL: b"renamed"}) == [handle]
        app.destroy_object(session, handle)
    assert app.find(session, {CKA.LABEL: b"renamed"}) == []


def test_a_pair_is_made_immutable_by_copying_it(app):
    """Hyperledger Fabric does this."""
    session = app.log_in()
    originals = app.generate_pair(session, LABEL=b"fabric", SIGN=True, DERIVE=True)
    public, private = (app.copy_object(session, each, {CKA.MODIFIABLE: False}) for each in originals)
    for each in originals:
        app.destroy_object(session, each)
    assert sorted(app.find(session, {CKA.LABEL: b"fabric"})) == sorted([public, private])
    app.verify_init(session, CKM.ECDSA_SHA256, public)
    app.verify(session, b"message", app.signature(session, private))
    assert app.code("set_attribute_value", session, private, {CKA.LABEL: b"x"}) is CKR.ACTION_PROHIBITED
    last = app.copy_object(session, private, {CKA.TOKEN: False, CKA.DERIVE: False, CKA.COPYABLE: False})
    assert read(app, session, last, CKA.SIGN, CKA.DERIVE, CKA.MODIFIABLE) == [True, False, False]
    assert app.code("copy_object", session, last, {}) is CKR.ACTION_PROHIBITED
    for loosened in (CKA.MODIFIABLE, CKA.DECRYPT, CKA.EXTRACTABLE):
        assert app.code("copy_object", session, private, {loosened: True}) is CKR.ATTRIBUTE_READ_ONLY


def test_a_session_keys_copy_on_the_token_is_another_object(app):
    session = app.log_in()
    _, original = app.generate_pair(session, TOKEN=False, LABEL=b"old")
    app.set_attribute_value(session, original, {CKA.LABEL: b"relabelled"})
    copy = app.copy_object(session, original, {CKA.TOKEN: True})
    assert read(app, session, copy, CKA.LABEL, CKA.TOKEN) == [b"relabelled", True]
    app.destroy_object(session, copy)
    assert len(app.signature(session, original)) == 64
