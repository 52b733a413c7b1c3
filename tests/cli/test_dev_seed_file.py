"""A seed file is read as people save it, and each mistake gets one line that names it."""

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from keycluster.cli.common.output import CommandFailed
from keycluster.cli.dev.seed_file import ENTRIES_MAX, read_seed
from tests.support.paths import TESTS

KEY = '[[keys]]\nid = "11111111-1111-4111-8111-111111111111"\n'
SECRET = "a-secret-of-some-length"
USER = f'[[users]]\nname = "app"\naccess_key_id = "AKIAAAAAAAAAAAAAAAAA"\nsecret_access_key = "{SECRET}"\n'
P256 = (
    ec.generate_private_key(ec.SECP256R1())
    .private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    .decode()
)
MISTAKES = {
    "not TOML": "keys:\n  - id: 1\n",
    "did you mean 'keys'": KEY.replace("keys", "key"),
    "begin each entry of keys with [[keys]]": KEY.replace("[[keys]]", "[keys]"),
    "did you mean 'aliases'": KEY + 'alias = "alias/a"',
    "keys[0].aliases": KEY + 'aliases = "alias/a"',
    "missing required field `id`": "[[keys]]",
    "a lower-case UUID": KEY.replace("1111-4", "AAAA-4"),
    "appears 2 times": KEY + KEY,
    'must start with the prefix "alias/"': KEY + 'aliases = ["orders"]',
    "32 bytes in hexadecimal": KEY + f'material = "{SECRET}"',
    "unknown spec 'AES_256'": KEY + 'spec = "AES_256"',
    "RSA_2048 needs a usage": KEY + 'spec = "RSA_2048"',
    "not compatible with KeySpec": KEY + 'usage = "SIGN_VERIFY"',
    "private key in PEM": KEY + 'spec = "RSA_2048"\nusage = "SIGN_VERIFY"',
    "not a valid ECC_NIST_P384": KEY + f'spec = "ECC_NIST_P384"\nusage = "SIGN_VERIFY"\nmaterial = """{P256}"""',
    "can't be seeded": KEY + 'spec = "ML_DSA_44"',
    "an access key id is AKIA and 16": USER.replace("AKIAAAAAAAAAAAAAAAAA", "test"),
    "16 to 128 printable": USER.replace(SECRET, "test"),
    "a name has 1 to 64": USER.replace("app", "my app"),
    "user 'app' appears 2 times": USER + USER.replace("app", "APP").replace("AKIAA", "AKIAB"),
    f"at most {ENTRIES_MAX} keys": KEY * (ENTRIES_MAX + 1),
}


@pytest.mark.parametrize("message", MISTAKES)
def test_a_mistake_is_named_without_any_secret(tmp_path, message):
    (tmp_path / "seed.toml").write_text(MISTAKES[message])
    with pytest.raises(CommandFailed) as failed:
        read_seed(tmp_path / "seed.toml")
    assert message in str(failed.value)
    assert SECRET not in str(failed.value)
    assert P256.splitlines()[1] not in str(failed.value)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_saved_on_windows_gives_the_same_keys(tmp_path, encoding):
    example = TESTS.parent / "deploy" / "seed.toml"
    (tmp_path / "seed.toml").write_text(example.read_text(), encoding=encoding, newline="\r\n")
    assert read_seed(tmp_path / "seed.toml").fingerprints() == read_seed(example).fingerprints()


def test_a_seed_shows_no_secret_in_its_repr(tmp_path):
    (tmp_path / "seed.toml").write_text(KEY + f'material = "{"61" * 32}"\n' + USER)
    shown = repr(read_seed(tmp_path / "seed.toml"))
    assert not any(secret in shown for secret in (SECRET, "6161", "aaaa"))
