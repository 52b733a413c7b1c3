"""The PKCS #11 functions, called over the RPC protocol, with HSM nodes in processes."""

import json
import shlex
import signal
import subprocess
import sys

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, utils
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_der_public_key
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import msgpack

from keycluster.client.hsm.client import HsmClient
from keycluster.client.hsm.credentials import read_credentials
from keycluster.client.hsm.pkcs11.rpc import Length
from keycluster.cluster.wire.hsm_applications import Attributes
from keycluster.cluster.wire.hsm_attributes import Extra
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Usage
from keycluster.cluster.wire.pkcs11 import CKA, CKK, CKM, CKO, CKR
from tests.support.client.pkcs11_application import NUMBERS, P256, application, encode_request
from tests.support.node.hsm.applications import PASSWORD
from tests.support.node.hsm.member_processes import member_processes

pytestmark = pytest.mark.slow
GCM = (CKM.AES_GCM, b"twelve bytes", 96, b"header", 128)


@pytest.fixture(scope="module")
def members(tmp_path_factory):
    with member_processes(tmp_path_factory.mktemp("members")) as running:
        yield running


@pytest.fixture(scope="module")
def credentials(members):
    return members.cluster.credentials("alice")


@pytest.fixture(scope="module")
def client(credentials):
    with HsmClient(read_credentials(credentials)) as client:
        client.log_in("alice", PASSWORD)
        yield client


@pytest.fixture
def app(credentials):
    with application(credentials) as app:
        yield app


def public_key(app, session, handle):
    return load_der_public_key(app.get_attribute_value(session, handle, [CKA.PUBLIC_KEY_INFO])[0][0])


def test_ecdsa_in_parts_verifies_here_and_with_another_implementation(app):
    session = app.log_in()
    public, private = app.generate_pair(session)
    app.sign_init(session, CKM.ECDSA_SHA384, private)
    app.sign_update(session, b"mes")
    app.sign_update(session, b"sage")
    assert app.sign_final(session, None) == app.sign_final(session, 63) == Length(64)
    signature = app.sign_final(session, 64)
    assert app.code("sign_final", session, 64) is CKR.OPERATION_NOT_INITIALIZED
    der = utils.encode_dss_signature(int.from_bytes(signature[:32]), int.from_bytes(signature[32:]))
    public_key(app, session, public).verify(der, b"message", ec.ECDSA(hashes.SHA384()))
    for data, candidate, code in (
        (b"message", signature, CKR.OK),
        (b"massage", signature, CKR.SIGNATURE_INVALID),
        (b"message", signature[1:], CKR.SIGNATURE_LEN_RANGE),
    ):
        app.verify_init(session, CKM.ECDSA_SHA384, public)
        assert app.code("verify", session, data, candidate) is code


def test_rsa_signs_and_decrypts(app):
    session = app.log_in()
    public, private = app.generate_key_pair(session, CKM.RSA_PKCS_KEY_PAIR_GEN, {CKA.MODULUS_BITS: 2048}, {})
    key, sha256 = public_key(app, session, public), hashes.SHA256()
    for mechanism, scheme in (
        (CKM.SHA256_RSA_PKCS, padding.PKCS1v15()),
        ((CKM.SHA256_RSA_PKCS_PSS, CKM.SHA256, 2, 20), padding.PSS(padding.MGF1(sha256), 20)),
    ):
        signature = app.signature(session, private, mechanism=mechanism)
        key.verify(signature, b"message", scheme, sha256)
        for data, code in ((b"message", CKR.OK), (b"massage", CKR.SIGNATURE_INVALID)):
            app.verify_init(session, mechanism, public)
            assert app.code("verify", session, data, signature) is code
    oaep = (CKM.RSA_PKCS_OAEP, CKM.SHA256, 2, 1, b"label")
    app.encrypt_init(session, oaep, public)
    ciphertext = app.encrypt(session, b"secret", 256)
    app.decrypt_init(session, oaep, private)
    assert [app.decrypt(session, ciphertext, size) for size in (5, 6)] == [Length(6), b"secret"]
    app.decrypt_init(session, (*oaep[:-1], b"other"), private)
    assert app.code("decrypt", session, ciphertext, 256) is CKR.ENCRYPTED_DATA_INVALID
    assert app.code("decrypt_init", session, CKM.RSA_PKCS, private) is CKR.MECHANISM_INVALID


def test_aes_gcm_releases_nothing_before_the_tag_is_verified(app):
    session = app.log_in()
    key = app.generate_key(session, CKM.AES_KEY_GEN, {CKA.VALUE_LEN: 32})
    assert app.get_attribute_value(session, key, [CKA.VALUE, CKA.VALUE_LEN]) == [[None, 32], CKR.ATTRIBUTE_SENSITIVE]
    app.encrypt_init(session, GCM, key)
    ciphertext = app.encrypt(session, b"secret", 22)
    app.decrypt_init(session, GCM, key)
    assert [app.decrypt_update(session, ciphertext, 22), app.decrypt_final(session, 22)] == [b"", b"secret"]
    app.decrypt_init(session, GCM, key)
    assert app.code("decrypt", session, ciphertext[::-1], 22) is CKR.ENCRYPTED_DATA_INVALID
    assert app.code("encrypt_init", session, (CKM.AES_GCM, bytes(12), 96, b"", 128), key) is CKR.MECHANISM_PARAM_INVALID
    app.encrypt_init(session, GCM, key)
    assert app.code("encrypt", session, bytes(65_537), 70_000) is CKR.DATA_LEN_RANGE


def test_ecdh_takes_a_raw_or_encoded_point_on_the_curve(app):
    session, peer = app.log_in(), ec.generate_private_key(ec.SECP256R1())
    public, private = app.generate_pair(session, DERIVE=True)
    point = peer.public_key().public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)
    for encoded in (point, b"\x04\x41" + point):
        secret = app.derive_key(session, (CKM.ECDH1_DERIVE, 1, b"", encoded), private, {})
        [value], _ = app.get_attribute_value(session, secret, [CKA.VALUE])
        assert value == peer.exchange(ec.ECDH(), public_key(app, session, public))
    off_curve = (CKM.ECDH1_DERIVE, 1, b"", b"\4" * 65)
    assert app.code("derive_key", session, off_curve, private, {}) is CKR.MECHANISM_PARAM_INVALID
    assert app.code("sign_init", session, CKM.ECDSA, private) is CKR.KEY_FUNCTION_NOT_PERMITTED


def test_bad_calls_get_their_codes(app):
    session, read_only = app.log_in(), app.open_session(0, 4)
    public, private = app.generate_pair(session)
    generate = ("generate_key_pair", session, CKM.EC_KEY_PAIR_GEN)
    for code, *call in (
        (CKR.MECHANISM_INVALID, "sign_init", session, 0x8000_0001, private),
        (CKR.SESSION_HANDLE_INVALID, "sign_init", 99, 0x8000_0001, private),
        (CKR.KEY_TYPE_INCONSISTENT, "sign_init", session, CKM.RSA_PKCS, private),
        (CKR.KEY_FUNCTION_NOT_PERMITTED, "sign_init", session, CKM.ECDSA, public),
        (CKR.KEY_HANDLE_INVALID, "sign_init", session, CKM.ECDSA, 12345),
        (CKR.SESSION_READ_ONLY, "destroy_object", read_only, private),
        (CKR.ATTRIBUTE_READ_ONLY, "set_attribute_value", session, private, {CKA.EXTRACTABLE: True}),
        (CKR.ATTRIBUTE_READ_ONLY, "copy_object", session, private, {CKA.SENSITIVE: False}),
        (CKR.ATTRIBUTE_VALUE_INVALID, *generate, {CKA.EC_PARAMS: P256}, {CKA.EXTRACTABLE: True}),
        (CKR.ATTRIBUTE_VALUE_INVALID, *generate, {CKA.EC_PARAMS: P256}, {CKA.LABEL: b"x" * 256}),
        (CKR.CURVE_NOT_SUPPORTED, *generate, {CKA.EC_PARAMS: b"\6\0"}, {}),
        (CKR.TEMPLATE_INCOMPLETE, *generate, {}, {}),
        (CKR.USER_ALREADY_LOGGED_IN, "login", session, 1, b"alice:anything"),
        (CKR.OK, "logout", session),
        (CKR.USER_NOT_LOGGED_IN, "sign_init", session, CKM.ECDSA, private),
        (CKR.USER_NOT_LOGGED_IN, "destroy_object", session, public),
    ):
        assert app.code(*call) is code, call
    assert "CKR_MECHANISM_INVALID: this token can't sign with the mechanism 0x80000001" in app.warnings
    assert app.find(session, {CKA.CLASS: CKO.PRIVATE_KEY}) == []
    assert public in app.find(session, {CKA.CLASS: CKO.PUBLIC_KEY})


def test_random_templates_never_cause_an_internal_error(app):
    def value(attribute):
        if attribute in NUMBERS:
            return st.sampled_from([0, 1, 2, 3, 4, 16, 31, 2**64 - 1])
        flags = (CKA.TOKEN, CKA.PRIVATE, CKA.EXTRACTABLE, CKA.SENSITIVE)
        return st.booleans() if attribute in flags else st.sampled_from([b"", b"\0", P256, b"\xff" * 256]) | st.binary()

    names = "TOKEN PRIVATE EXTRACTABLE SENSITIVE LABEL VALUE VALUE_LEN MODULUS PUBLIC_EXPONENT EC_PARAMS EC_POINT"
    required = {CKA.CLASS: value(CKA.CLASS), CKA.KEY_TYPE: value(CKA.KEY_TYPE)}
    session = app.log_in()

    @settings(max_examples=300, deadline=None)
    @given(st.fixed_dictionaries(required, optional={CKA[name]: value(CKA[name]) for name in names.split()}))
    def create(template):
        assert app.code("create_object", session, template) is not CKR.GENERAL_ERROR, app.warnings[-1]

    create()


def test_handles_and_attributes_are_the_same_in_another_process(app, credentials):
    session = app.log_in()
    public, private = app.generate_pair(session, LABEL=b"old", SUBJECT=b"subject")
    app.set_attribute_value(session, private, {CKA.LABEL: b"new"})
    with application(credentials) as child:
        own = child.log_in()
        assert len(child.signature(own, private)) == 64  # Without a search, as after a fork.
        assert child.find(own, {CKA.LABEL: b"new"}) == [private, public]
        assert child.get_attribute_value(own, private, [CKA.SUBJECT]) == [[b"subject"], CKR.OK]
        child.destroy_object(own, private)
        child.destroy_object(own, public)
    app.sign_init(session, CKM.ECDSA, private)
    assert app.code("sign", session, bytes(32), 64) is CKR.KEY_HANDLE_INVALID


def test_a_session_key_is_deleted_with_its_application_unless_it_was_copied_to_the_token(app, client, credentials):
    def labels():
        return sorted(each.attributes.label for each in client.objects() if each.attributes.id == b"session")

    with application(credentials) as other:
        session = other.log_in()
        other.generate_pair(session, TOKEN=False, ID=b"session", LABEL=b"temporary")
        _, key = other.generate_pair(session, TOKEN=False, ID=b"session", LABEL=b"kept")
        assert labels() == ["kept", "temporary"]
        assert app.find(app.log_in(), {CKA.ID: b"session"}) == []
        other.copy_object(session, key, {CKA.TOKEN: True})
        other.destroy_object(session, key)
    assert labels() == ["kept"]


def test_another_users_handle_works_only_while_the_key_is_shared(app, client, members):
    forged = msgpack.encode(Extra({int(CKA.KEY_TYPE): int(CKK.AES), int(CKA.SUBJECT): 5}))
    key = client.generate_key(KeyType.P256, Usage.SIGN, Attributes("shared", extra=forged))
    [handle] = app.find(app.log_in(), {CKA.LABEL: b"shared", CKA.CLASS: CKO.PRIVATE_KEY})
    members.set_user("bob")
    with application(members.cluster.credentials("bob")) as bob:
        session = bob.log_in("bob")
        assert bob.code("sign_init", session, CKM.ECDSA, handle) is CKR.KEY_HANDLE_INVALID
        assert bob.code("get_attribute_value", session, handle + 1, [CKA.LABEL]) is CKR.OBJECT_HANDLE_INVALID
        client.share(key.name, "bob")
        assert len(bob.signature(session, handle)) == 64
        assert bob.get_attribute_value(session, handle, [CKA.KEY_TYPE, CKA.SUBJECT])[0] == [CKK.EC, b""]
        assert bob.code("destroy_object", session, handle) is CKR.ACTION_PROHIBITED
        assert bob.code("copy_object", session, handle + 1, {}) is CKR.ACTION_PROHIBITED
        client.share(key.name, "bob", is_shared=False)
        bob.sign_init(session, CKM.ECDSA, handle)
        assert bob.code("sign", session, bytes(32), 64) is CKR.KEY_HANDLE_INVALID


def test_wrong_pins_lock_the_user_and_a_reset_logs_it_out(members):
    members.set_user("carol")
    with application(members.cluster.credentials("carol")) as app:
        session = app.open_session(0, 6)
        for pin in (PASSWORD.encode(), f"alice:{PASSWORD}".encode(), b"carol:", b"\xff", b"carol:a wrong one"):
            assert app.code("login", session, 1, pin) is CKR.PIN_INCORRECT
        assert any(app.code("login", session, 1, b"carol:wrong %d" % n) is CKR.PIN_LOCKED for n in range(20))
        assert app.code("login", session, 1, f"carol:{PASSWORD}".encode()) is CKR.PIN_LOCKED
        members.set_user("carol", "the first one", is_new=False)
        assert app.code("set_pin", session, b"carol:the first one", b"carol:short") is CKR.PIN_LEN_RANGE
        app.set_pin(session, b"carol:the first one", f"carol:{PASSWORD}".encode())
        _, key = app.generate_pair(app.log_in("carol"))
        members.set_user("carol", "the second one", is_new=False)
        app.sign_init(session, CKM.ECDSA, key)
        assert app.code("sign", session, bytes(32), 64) is CKR.USER_NOT_LOGGED_IN
        app.login(session, 1, b"carol:the second one")
        assert len(app.signature(session, key)) == 64
        assert not [line for line in app.warnings if PASSWORD in line or " one" in line]


@pytest.mark.nightly
def test_a_login_outlives_a_lockout(members):
    members.set_user("dave")
    with (
        application(members.cluster.credentials("dave")) as app,
        application(members.cluster.credentials("dave")) as other,
    ):
        session = app.log_in("dave")
        _, key = app.generate_pair(session)
        guesses = other.open_session(0, 6)
        assert any(other.code("login", guesses, 1, b"dave:wrong %d" % n) is CKR.PIN_LOCKED for n in range(20))
        for place in members.places:
            members.kill(place)
            members.start(place)
            members.wait_until_serving(place)
        app.sign_init(session, CKM.ECDSA, key)
        assert app.code("sign", session, bytes(32), 64) is CKR.DEVICE_ERROR
        members.set_user("dave", is_new=False)
        assert len(app.signature(session, key)) == 64


def test_setup_writes_a_command_that_serves(tmp_path, credentials):
    def setup(*arguments):
        command = [sys.executable, "-m", "keycluster", "hsm", "pkcs11", "setup", "--json", "--modules", tmp_path]
        return subprocess.run([*command, "--credentials", credentials, *arguments], capture_output=True, check=False)

    result = json.loads(setup("--label", "web server").stdout)
    assert result["Uri"] == "pkcs11:manufacturer=Keycluster;token=web%20server"
    assert setup("--label", "web server").returncode == 0
    [path] = tmp_path.iterdir()
    command = shlex.split(path.read_text().partition("remote: |")[2])
    served = subprocess.run(command, input=b"\0trunc", capture_output=True, check=False)
    assert (served.returncode, served.stdout, served.stderr.count(b"\n")) == (1, b"\0", 1)
    (tmp_path / "keycluster-alice.module").write_text("module: other.so\n")
    assert b"didn't write it" in setup().stderr


def test_a_signature_survives_the_death_of_its_member_and_blocks_no_other_thread(app, members):
    """The members are stopped, so the signature is in flight at one of them. Each is killed once."""
    session, other = app.log_in(), app.open_session(0, 4)
    public, private = app.generate_pair(session)
    for victim in members.places:
        app.sign_init(session, CKM.ECDSA, private)
        try:
            for process in members.running.values():
                process.send_signal(signal.SIGSTOP)
            app.send(encode_request("sign", [session, bytes(32), 64]), tag=8)
            assert app.get_session_info(other)[0] == 0
            members.kill(victim)
        finally:
            for process in members.running.values():
                process.send_signal(signal.SIGCONT)
        tag, signature = app.receive()
        app.verify_init(session, CKM.ECDSA, public)
        assert (tag, app.code("verify", session, bytes(32), signature)) == (8, CKR.OK)
        members.start(victim)
        members.wait_until_serving(victim)


@pytest.mark.nightly
def test_a_session_outlives_an_outage_of_all_members(members, app):
    """Waits out the whole timeout, because a shorter one would also limit the logins, which hash the password."""
    session = app.log_in()
    _, key = app.generate_pair(session)
    for place in members.places:
        members.kill(place)
    app.sign_init(session, CKM.ECDSA, key)
    assert app.code("sign", session, bytes(32), 64) is CKR.DEVICE_ERROR
    assert "no member" in app.warnings[-1]
    for place in members.places:
        members.start(place)
    for place in members.places:
        members.wait_until_serving(place)
    assert len(app.signature(session, key)) == 64
