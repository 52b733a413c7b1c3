"""Programs that encrypt through p11-kit 0.26: with members of both kinds of token, and with SoftHSM2 for comparison."""

import shutil
from pathlib import Path

import pytest

from keycluster.client.hsm.client import HsmClient
from keycluster.client.hsm.credentials import read_credentials
from keycluster.cluster.wire.hsm_applications import UserOption
from keycluster.node.hsm.token.interface import TokenKind
from tests.support.integrations import pkcs11
from tests.support.integrations.pkcs11 import (
    P11_KITS,
    PIN,
    ReaderShell,
    client_library,
    python_pkcs11,
    scripts,
    softhsm_variables,
)
from tests.support.node.hsm.member_processes import member_processes

pytestmark = pytest.mark.timeout(600)
SOFTHSM = "SoftHSM2 alone"
TOOL = 'tool() { pkcs11-tool --module "$MODULE" --login --pin env:PIN "$@"; }\n'

PYTHON = """
import hmac, os, pkcs11
from cryptography.hazmat.primitives.asymmetric.padding import PKCS1v15
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.serialization import load_der_public_key
from pkcs11 import Attribute, KeyType, Mechanism, ObjectClass
from pkcs11.util.rsa import encode_rsa_public_key

material, iv, message = os.urandom(32), os.urandom(16), os.urandom(100_000)
token = pkcs11.lib(os.environ["MODULE"]).get_token(token_label="alice")
with token.open(user_pin=os.environ["PIN"], rw=True) as session:
    def imported(key_type, *functions):
        flags = dict.fromkeys((Attribute.TOKEN, Attribute.SENSITIVE, *functions), True)
        names = {Attribute.CLASS: ObjectClass.SECRET_KEY, Attribute.KEY_TYPE: key_type}
        return session.create_object({**names, **flags, Attribute.VALUE: material})

    key = session.generate_key(KeyType.AES, 256)
    assert key.decrypt(key.encrypt(message, mechanism_param=iv), mechanism_param=iv) == message
    key = imported(KeyType.AES, Attribute.ENCRYPT)
    parts = key.encrypt(iter([message[:37], message[37:]]), mechanism_param=iv, buffer_size=200_000)
    assert Cipher(algorithms.AES(material), modes.CBC(iv)).decryptor().update(b"".join(parts))[:-16] == message

    key = imported(KeyType.GENERIC_SECRET, Attribute.SIGN, Attribute.VERIFY)
    mac = key.sign(iv, mechanism=Mechanism.SHA256_HMAC)
    assert mac == hmac.digest(material, iv, "sha256")
    assert [key.verify(each, mac, mechanism=Mechanism.SHA256_HMAC) for each in (iv, material)] == [True, False]

    public, private = session.generate_keypair(KeyType.RSA, 2048)
    sealed = load_der_public_key(encode_rsa_public_key(public)).encrypt(iv, PKCS1v15())
    assert private.decrypt(sealed, mechanism=Mechanism.RSA_PKCS) == iv
"""


@pytest.fixture(scope="module", params=[*TokenKind, SOFTHSM])
def backend(request):
    return request.param


@pytest.fixture(scope="module")
def members(tmp_path_factory, backend):
    kind = TokenKind.SOFTWARE if backend == SOFTHSM else backend
    with member_processes(tmp_path_factory.mktemp("members"), token_kind=kind) as running:
        running.set_option("alice", UserOption.RSA_PKCS1_DECRYPT)
        yield running


@pytest.fixture
def shell(tmp_path, members, backend):
    shell = ReaderShell(tmp_path, members, "--aes-mode cbc --aes-mode ctr")
    shell.variables["MODULE"] = client_library("0.26")
    if backend == SOFTHSM:
        shell.variables |= softhsm_variables(tmp_path / "softhsm", "0.26")
        [module] = (tmp_path / ".config/pkcs11/modules").iterdir()
        module.write_text(f"remote: {shell.variables['P11_KIT_SERVER_ADDRESS']}\n")
    shell.save_files("OpenSSL as a CA")
    yield shell
    with HsmClient(read_credentials(members.cluster.credentials("alice"))) as client:
        client.log_in(*PIN.split(":"))
        for each in client.objects():
            client.delete(each.name)


def test_openssl_cms_decrypts(shell):
    assert "a secret" in shell.follow("Decrypting with RSA")


def test_systemd_cryptenroll_enrols_a_volume_and_recovers_its_key(shell, members, backend):
    """p11-kit ignores root's own module files, so the programs run under another user id, in a user namespace."""
    shell.follow("Decrypting with RSA")
    shell.run("""
        truncate -s 20M disk.img
        echo -n passphrase | cryptsetup luksFormat --type luks2 --pbkdf pbkdf2 --pbkdf-force-iterations 1000 disk.img -
    """)
    [script] = scripts("systemd-cryptenroll")
    (shell.directory / "enrol.sh").write_text(script)
    (shell.directory / "unlock.sh").write_text(script.splitlines()[-1])
    variables = {"PASSWORD": "passphrase", "XDG_CONFIG_HOME": str(shell.directory / ".config")}
    as_user = f"LD_PRELOAD={P11_KITS['0.26']}/libp11-kit.so.0 unshare --map-user=1000 bash -e"
    shell.run(f"{as_user} enrol.sh", **variables)
    shell.run(f"! {as_user} unlock.sh", **variables, PIN="alice:not the password")
    if backend != SOFTHSM:
        members.set_option("alice", UserOption.RSA_PKCS1_DECRYPT, is_allowed=False)
        try:
            assert "rsa-pkcs1-decrypt" in shell.run(f"{as_user} unlock.sh || true", **variables)
        finally:
            members.set_option("alice", UserOption.RSA_PKCS1_DECRYPT)


def test_java_uses_cbc_ctr_hmac_and_rsa_decryption(shell):
    shell.save_files("Java")
    shutil.copy(Path(pkcs11.__file__).with_name("Encryption.java"), shell.directory)
    output = shell.run('java -Dmodule="$MODULE" Encryption.java')
    assert output.count(": ok\n") == 9, output


def test_python_pkcs11_uses_cbc_hmac_and_rsa_decryption(shell):
    (shell.directory / "program.py").write_text(PYTHON)
    shell.run(f"{python_pkcs11()} program.py")


def test_pkcs11_tool_stores_data_and_a_lone_public_key_and_limits_a_secp256k1_key(shell):
    script = """
        echo content > data
        tool --write-object data --type data --label note --private
        tool --read-object --type data --label note --output-file read
        cmp data read
        openssl genpkey -algorithm RSA | openssl pkey -pubout -outform DER -out lone.der
        tool --write-object lone.der --type pubkey --id 05
        tool --read-object --type pubkey --id 05 --output-file read.der
        cmp lone.der read.der
        tool --keypairgen --key-type EC:secp256k1 --usage-sign --allowed-mechanisms ECDSA --id 06
        tool --read-object --type pubkey --id 06 --output-file public.der
        openssl dgst -sha256 -binary data > digest
        tool --sign --id 06 -m ECDSA --signature-format openssl -i digest -o signature
        openssl dgst -sha256 -verify public.der -keyform DER -signature signature data
        tool --sign --id 06 -m ECDSA-SHA1 -i data -o signature || echo refused
    """
    output = shell.run(TOOL + script)
    assert "Verified OK" in output
    assert "CKR_MECHANISM_INVALID" in output
