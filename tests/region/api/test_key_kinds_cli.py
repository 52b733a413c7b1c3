"""The command line with key pairs, HMAC keys and imported material, on a real region."""

import base64
import hmac
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding
from cryptography.hazmat.primitives.serialization import load_der_private_key, load_der_public_key, load_pem_public_key

from keycluster import KeyClient
from keycluster.cli import main as command_line
from keycluster.cli.keys import signature_inputs
from tests.support.key_material import material_of
from tests.support.region.dev_region import DevRegion, dev_region
from tests.support.region.shell import Shell

LONG = os.urandom(signature_inputs.PIECE_BYTES + 1)
PSS = padding.PSS(padding.MGF1(hashes.SHA256()), 32)


class Desk(Shell):
    """A shell in its own directory, which contains the file `message`."""

    def ends(self, status: int, *words: str) -> str:
        """Runs a command that must exit with this status, and returns its only output."""
        assert command_line.main(words) == status
        printed, complaints = self._capfd.readouterr()
        assert printed == ""
        assert len(complaints.splitlines()) == 1 + ("\n  hint: " in complaints)
        return complaints

    def key(self, spec: str, *more: str) -> str:
        return self.says("key", "create", "--spec", spec, *more)

    def described(self, key: str) -> dict[str, Any]:
        return json.loads(self.says("key", "describe", key, "--json"))["KeyMetadata"]


@pytest.fixture(scope="module")
def region(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevRegion]:
    with dev_region(tmp_path_factory.mktemp("region") / "region", "--nodes", "1") as running:
        yield running


@pytest.fixture
def desk(region: DevRegion, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Desk:
    monkeypatch.setenv("KEYCLUSTER_ENDPOINTS", str(region.endpoints_file))
    monkeypatch.chdir(tmp_path)
    Path("message").write_bytes(b"release 1.0")
    return Desk(capfd)


@pytest.mark.parametrize(
    ("spec", "algorithm", "parameters"),
    [
        ("rsa_2048", (), (PSS, hashes.SHA256())),
        ("rsa_2048", ("--algorithm", "rsassa-pkcs1-v1-5-sha-384"), (padding.PKCS1v15(), hashes.SHA384())),
        ("p256", (), (ec.ECDSA(hashes.SHA256()),)),
        ("p384", (), (ec.ECDSA(hashes.SHA384()),)),
        ("p521", (), (ec.ECDSA(hashes.SHA512()),)),
        ("secp256k1", (), (ec.ECDSA(hashes.SHA256()),)),
        ("ed25519", (), ()),
        ("ml_dsa_44", (), ()),
        ("ml_dsa_87", ("--algorithm", "ML_DSA_SHAKE_256"), ()),
    ],
)
def test_a_signature_is_that_of_the_file(desk: Desk, spec: str, algorithm: tuple[str, ...], parameters: Any) -> None:
    """However the file was hashed, a library verifies the signature over it, and `verify` rejects other files."""
    key = desk.key(spec, "--usage", "sign")
    public_key = load_pem_public_key(desk.says("key", "public-key", "--key", key).encode())
    words = ("--key", key, "--in", "message", *algorithm)
    for content in (b"x", LONG[:4096]) if spec == "ed25519" else (b"", LONG):
        Path("message").write_bytes(content)
        signature = desk.says("data", "sign", *words)
        public_key.verify(base64.b64decode(signature), content, *parameters)
    Path("signature").write_text(signature)
    assert desk.says("data", "verify", *words, "--signature", "signature").startswith("valid: ")
    Path("message").write_bytes(content[:-1])
    assert "is not valid" in desk.ends(1, "data", "verify", *words, "--signature", "signature")


def test_verify_tells_not_valid_from_not_checked(desk: Desk) -> None:
    """The exit statuses are 1 and 2. A JSON signature supplies its algorithm, but not its key."""
    key, other = desk.key("rsa_2048", "--usage", "sign"), desk.key("rsa_2048", "--usage", "sign")
    sign = ("data", "sign", "--key", key, "--in", "message", "--algorithm", "RSASSA_PSS_SHA_512")
    verify = ("data", "verify", "--in", "message", "--key")
    Path("answer").write_text(desk.says(*sign, "--json", "--out", "bytes"))
    desk.says(*verify, key, "--signature", "answer")
    desk.ends(1, *verify, other, "--signature", "answer")
    assert "--algorithm" in desk.ends(1, *verify, key, "--signature", "bytes")
    for content, cause in ((b"", "is empty"), (LONG, "too long"), (b"{}", "no Signature"), (b"\x80", "not valid")):
        Path("junk").write_bytes(content)
        assert cause in desk.ends(1, *verify, key, "--signature", "junk")
    assert "No such file" in desk.ends(2, *verify, key, "--signature", "missing")
    desk.says("key", "disable", key)
    assert "DisabledException" in desk.ends(2, *verify, key, "--signature", "answer")


def test_out_replaces_nothing_unasked_and_leaves_nothing_half(desk: Desk) -> None:
    """It never replaces the input, even with --force. Public output gets the umask's mode."""
    key = desk.key("p256")
    sign = ("data", "sign", "--key", key, "--in", "message", "--out")
    Path("notes").write_text("notes")
    assert "--force" in desk.ends(1, *sign, "notes")
    assert "--force" in desk.ends(1, "key", "public-key", "--key", key, "--out", "notes")
    assert "is the input" in desk.ends(1, *sign, "message", "--force")
    desk.ends(1, "data", "sign", "--key", "alias/nobody", "--in", "message", "--out", "notes", "--force")
    desk.ends(1, "data", "sign", "--key", "alias/nobody", "--in", "message", "--out", "new")
    assert {path.name: path.read_text() for path in Path().iterdir()} == {"message": "release 1.0", "notes": "notes"}
    desk.says(*sign, "notes", "--force")
    desk.says("key", "public-key", "--key", key, "--der", "--out", "der")
    public_key = load_der_public_key(Path("der").read_bytes())
    public_key.verify(Path("notes").read_bytes(), b"release 1.0", ec.ECDSA(hashes.SHA256()))
    assert Path("der").stat().st_mode == Path("message").stat().st_mode


def test_an_alias_that_moves_while_ml_dsa_hashes(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    """The hash is bound to the first key, so the second one's signature would verify nowhere."""
    desk.key("ml_dsa_44", "--alias", "alias/moving")
    second, hash_file = desk.key("ml_dsa_44"), signature_inputs.message_to_sign

    def move_and_hash(*arguments: Any) -> tuple[bytes, str]:
        desk.says("alias", "update", "alias/moving", second)
        return hash_file(*arguments)

    monkeypatch.setattr("keycluster.cli.keys.signature_commands.message_to_sign", move_and_hash)
    assert "was moved" in desk.ends(1, "data", "sign", "--key", "alias/moving", "--in", "message")


def test_keys_and_inputs_that_do_not_fit(desk: Desk) -> None:
    """Each mismatch gives one line that names the cause."""
    edwards, for_macs, agreeing = desk.key("ed25519"), desk.key("hmac_224"), desk.key("p256", "--usage", "agree")
    Path("long").write_bytes(LONG[:4097])
    Path("empty").touch()
    for words, cause in (
        (f"data sign --key {edwards} --in long", "Ed25519 takes 1 to 4,096 bytes, and the input is longer"),
        (f"data sign --key {edwards} --in empty", "is empty"),
        (f"data sign --key {edwards} --in message --algorithm ml_dsa_shake_256", "which supports ED25519_SHA_512"),
        (f"data sign --key {agreeing} --in message", "for KEY_AGREEMENT, not for signatures"),
        (f"data sign --key {for_macs} --in message", "has no public key"),
        (f"data mac --key {for_macs} --in long", "HMAC takes 1 to 4,096 bytes"),
        (f"data mac --key {edwards} --in message", "not for MACs"),
        (f"data encrypt --key {edwards} --in message", "key usage is SIGN_VERIFY"),
        (f"key import {edwards} message --expires never", "--origin external"),
        (f"key delete-material {edwards}", "origin is AWS_KMS"),
    ):
        assert cause in desk.ends(1, *words.split())


def test_the_right_to_use_a_key_is_enough(desk: Desk, capfd: pytest.CaptureFixture[str]) -> None:
    """Signatures and MACs need --algorithm, and encryption doesn't. `key list` continues past a denial."""
    signing, for_macs, for_rsa = desk.key("p256"), desk.key("hmac_256"), desk.key("rsa_2048", "--usage", "encrypt")
    desk.says("iam", "user", "create", "builder")
    desk.says("iam", "access-key", "create", "--user", "builder", "--save", "builder.json")
    allowed = {"Effect": "Allow", "Action": ["kms:Sign", "kms:GenerateMac", "kms:Encrypt", "kms:ListKeys"]}
    Path("policy").write_text(json.dumps({"Version": "2012-10-17", "Statement": [{**allowed, "Resource": "*"}]}))
    desk.says("iam", "policy", "put", "use", "--document", "policy", "--user", "builder")
    builder = ("--endpoints", "builder.json")
    for command, key, algorithm in (("sign", signing, "ECDSA_SHA_256"), ("mac", for_macs, "HMAC_SHA_256")):
        assert "--algorithm" in desk.ends(1, "data", command, "--key", key, "--in", "message", *builder)
        desk.says("data", command, "--key", key, "--in", "message", "--algorithm", algorithm, *builder)
    desk.says("data", "encrypt", "--key", for_rsa, "--in", "message", *builder)
    assert command_line.main(["key", "list", "--long", *builder]) == 1
    assert "(AccessDeniedException)" in capfd.readouterr().out


def test_rsa_encryption(desk: Desk) -> None:
    """Works with the default or a named algorithm, and with `re-encrypt` to a symmetric key and back."""
    key, symmetric = desk.key("rsa_2048", "--usage", "encrypt"), desk.says("key", "create")
    sealed = Path("sealed")
    sealed.write_text(desk.says("data", "encrypt", "--key", key, "--in", "message", "--algorithm", "rsaes_oaep_sha_1"))
    assert "--algorithm" in desk.ends(1, "data", "decrypt", "--key", key, "--in", "sealed")
    assert (
        desk.says("data", "decrypt", "--key", key, "--in", "sealed", "--algorithm", "rsaes_oaep_sha_1") == "release 1.0"
    )
    sealed.write_text(desk.says("data", "encrypt", "--key", key, "--in", "message"))
    assert "--key" in desk.ends(1, "data", "decrypt", "--in", "sealed")
    again = ("data", "re-encrypt", "--in", "sealed", "--context", "a=1", "--key")
    assert "EncryptionContext" in desk.ends(1, *again, key, "--source-key", key)
    sealed.write_text(desk.says(*again, symmetric, "--source-key", key))
    assert desk.says("data", "decrypt", "--in", "sealed", "--context", "a=1") == "release 1.0"
    sealed.write_text(desk.says(*again, key))
    assert desk.says("data", "decrypt", "--key", key, "--in", "sealed") == "release 1.0"
    Path("long").write_bytes(bytes(191))
    assert "190 bytes" in desk.ends(1, "data", "encrypt", "--key", key, "--in", "long")
    assert "EncryptionContext" in desk.ends(1, "data", "encrypt", "--key", key, "--in", "message", "--context", "a=1")
    assert "can't encrypt files" in desk.ends(1, "data", "encrypt-file", "--key", key, "message", "out")


def test_an_imported_secrets_life(desk: Desk) -> None:
    """A secret is imported with an expiry, used and deleted, and only the same material restores it."""
    key, secret = desk.key("hmac_256", "--origin", "external", "--alias", "alias/imported"), os.urandom(32)
    bring = ("key", "import", "alias/imported", "secret", "--wrapping-key-spec", "rsa_2048", "--expires", "never")
    mac = ("data", "mac", "--key", key, "--in", "message")
    Path("secret").write_text(f"{secret.hex()}\n")
    assert "--encoding" in desk.ends(1, *bring)
    expiry = desk.says(*bring, "--encoding", "hex", "--expires", "365d").partition("expires at ")[2]
    [listed] = [line for line in desk.says("key", "list", "--long").splitlines() if key in line]
    for shown in (listed, desk.says("key", "describe", key)):
        assert all(word in shown for word in ("Enabled", "HMAC_256", "GENERATE_VERIFY_MAC", "EXTERNAL", expiry))
    assert "doesn't expire" in desk.says(*bring, "--encoding", "hex")
    expected = hmac.digest(secret, b"release 1.0", "sha256")
    assert base64.b64decode(desk.says(*mac)) == expected
    Path("mac").write_text(expected[:-1].hex())
    assert "is not valid" in desk.ends(1, *mac, "--check", "mac")
    Path("mac").write_text(expected.hex())
    desk.says("key", "delete-material", key)
    assert "pending import" in desk.ends(2, *mac, "--check", "mac")
    assert "IncorrectKeyMaterialException" in desk.ends(1, *bring, "--encoding", "raw")
    assert "doesn't expire" in desk.says(*bring, "--encoding", "hex")
    assert desk.says(*mac, "--check", "mac").startswith("valid: ")
    entries = json.loads(desk.says("key", "list", "--long", "--json"))["Keys"]
    assert [entry["KeyMetadata"] for entry in entries if entry["KeyId"] == key] == [desk.described(key)]


def test_an_imported_rsa_key_signs(desk: Desk) -> None:
    """The key is too long for a wrapping key to encrypt directly."""
    key, own = desk.key("rsa_2048", "--usage", "sign", "--origin", "external"), material_of("RSA_2048")
    Path("own").write_bytes(own)
    desk.says("key", "import", key, "own", "--wrapping-key-spec", "rsa_2048", "--expires", "never")
    signature = base64.b64decode(desk.says("data", "sign", "--key", key, "--in", "message"))
    load_der_private_key(own, None).public_key().verify(signature, b"release 1.0", PSS, hashes.SHA256())


async def test_the_client_keeps_new_secrets_out_of_reprs(region: DevRegion) -> None:
    """Responses often get printed and logged."""
    async with KeyClient.from_endpoints(region.endpoints_file) as client:
        symmetric = (await client.create_key()).key_metadata.key_id
        kem = (await client.create_key(key_spec="ML_KEM_768", key_usage="ENCAPSULATE_DECAPSULATE")).key_metadata.key_id
        pair = await client.generate_data_key_pair(key_id=symmetric, key_pair_spec="ECC_NIST_P256")
        shared = await client.encapsulate(key_id=kem, encapsulation_algorithm="ML_KEM")
    assert f"private_key_plaintext=<{len(pair.private_key_plaintext)} bytes>" in repr(pair)
    assert "shared_secret=<32 bytes>" in repr(shared)
