"""The seed files of local-kms are read as local-kms reads them, and every loss or mistake is named."""

import sys

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from hypothesis import given
from hypothesis import strategies as st

from keycluster.cli.common.output import CommandFailed
from keycluster.cli.dev import local_kms
from keycluster.cli.dev.seed_file import ENTRIES_MAX, read_seed
from keycluster.node.common.settings.toml_file import ConfigError
from tests.support.cli.local_kms import entry, key_id, seed_text
from tests.support.paths import TESTS

SECRET = "abcdef" * 10 + "abcd"
AES = entry(1, SECRET)
SIGNS = ["KeyUsage: SIGN_VERIFY"]
MISTAKES = {
    "invalid or unsupported YAML at line 2": f"Keys:\n\t- {SECRET}",
    "unsupported YAML at line 1": f"Keys: !!python/name:os.getcwd {SECRET}",
    "nested too deeply": "Keys: " + "[" * 600,
    "has neither": "keys:\n  - id: 1\n",
    "the file must be a mapping": f"- {SECRET}",
    "Keys.Symmetric.Aes must be a list": f"Keys: {{Symmetric: {{Aes: {SECRET}}}}}",
    "Aes[0]: Object missing required field `KeyId`": seed_text(AES.replace("KeyId", "KeyID")),
    "Aes[0]: Expected `array`, got `str` - at `BackingKeys`": seed_text(entry(1, more=[f"BackingKeys: {SECRET}"])),
    "Aes[0] needs BackingKeys": seed_text(entry(1)),
    "Ecc[0] needs a PrivateKeyPem": seed_text(ecc=entry(1)),
    "only one backing key": seed_text(entry(1, SECRET, SECRET, metadata=["Origin: EXTERNAL"])),
    "'AWS_CLOUDHSM'": seed_text(entry(1, SECRET, metadata=["Origin: AWS_CLOUDHSM"])),
    "32 bytes in hexadecimal": seed_text(entry(1, SECRET + "00", SECRET)),
    "at most 26 BackingKeys, not 27": seed_text(entry(1, *[SECRET] * 27)),
    "a lower-case UUID": seed_text(AES.replace(key_id(1), "my-key")),
    "private key in PEM": seed_text(rsa=entry(1, more=[f"PrivateKeyPem: {SECRET}"])),
    "RSA with 2048, 3072 or 4096 bits": seed_text(rsa=entry(1, rsa.generate_private_key(65537, 1024), metadata=SIGNS)),
    "needs a usage": seed_text(ecc=entry(1, ec.generate_private_key(ec.SECP256R1()))),
    "alias/aws/": seed_text(AES, aliases=[("alias/aws/s3", 1)]),
}


@pytest.fixture
def read(tmp_path):
    def read(text, name="seed.yaml"):
        (tmp_path / name).write_text(text)
        return read_seed(tmp_path / name)

    return read


@pytest.mark.parametrize("message", MISTAKES)
def test_a_mistake_is_named_without_any_secret(read, message):
    with pytest.raises(CommandFailed) as failed:
        read(MISTAKES[message])
    assert message in str(failed.value)
    assert SECRET[:12] not in str(failed.value)


@pytest.mark.slow
def test_the_numbers_of_keys_and_aliases_are_limited(read):
    with pytest.raises(CommandFailed, match=f"at most {ENTRIES_MAX} keys"):
        read(seed_text("".join(entry(number, SECRET) for number in range(ENTRIES_MAX + 1))))
    with pytest.raises(CommandFailed, match=f"Aliases may have at most {local_kms.ENTRIES_MAX} entries"):
        read("Aliases: [" + "a," * (local_kms.ENTRIES_MAX + 1) + "]")


def test_values_stay_strings_whatever_they_look_like(read):
    [key] = read(seed_text(entry(1, "01" * 32, metadata=["Description: no"]))).keys
    assert (key.material, key.entry.description) == (b"\1" * 32, "no")


def test_the_legacy_format_and_any_file_name_give_the_same_keys(read):
    assert read("Keys:\n" + AES, "seed").fingerprints() == read(seed_text(AES)).fingerprints() != {}


def test_toml_stays_toml_under_any_name(read):
    assert read((TESTS.parent / "deploy/seed.toml").read_text()).users


def test_parts_without_effect_are_named_and_the_first_entry_wins(read):
    first = entry(1, SECRET, metadata=["Enabled: false", f"{SECRET}:"], more=["NextKeyRotation: 2030-01-01T00:00:00Z"])
    aliases = [("alias/a", 1), ("alias/a", 2), ("alias/b", 9)]
    seed = read(seed_text(first + entry(1, "00" * 32) + entry(2, SECRET), aliases=aliases))
    assert seed.warnings == (
        "Keys.Symmetric.Aes[0].Metadata: ignored, as in local-kms: Enabled, a field",
        "Keys.Symmetric.Aes[0]: the date of NextKeyRotation is ignored: the key rotates every 365 days from now",
        "Keys.Symmetric.Aes[1] is ignored: an earlier key has its id",
        "Aliases[1] is ignored: an earlier alias has its name",
        "Aliases[2] is ignored: no key in the file has its TargetKeyId",
    )
    assert [(key.material.hex(), key.entry.aliases) for key in seed.keys] == [(SECRET, ("alias/a",)), (SECRET, ())]
    assert SECRET not in repr(seed)


def test_origin_and_earlier_materials_cannot_change_in_an_existing_region(read):
    entries = AES, entry(1, "00" * 32, SECRET), entry(1, SECRET, metadata=["Origin: EXTERNAL"])
    assert len({str(read(seed_text(one)).fingerprints()) for one in entries}) == 3


def test_without_pyyaml_the_error_names_the_extra(read, monkeypatch):
    monkeypatch.setitem(sys.modules, "yaml", None)
    with pytest.raises(CommandFailed, match=r"pip install '\.\[yaml\]'"):
        read(seed_text(AES))


@pytest.mark.parametrize("code", ["00110000", "ffffffff"])
def test_an_escape_beyond_unicode_is_refused(code):
    with pytest.raises(ConfigError, match=r"line 1, column 10: .* out of range"):
        local_kms.parse_local_kms(f'Keys: "\\U{code}"')


def test_a_surrogate_pair_is_joined_and_half_of_one_is_refused():
    [key], _ = local_kms.parse_local_kms(seed_text(entry(1, SECRET, metadata=[r'Description: "\ud83d\udd11"'])))
    assert key.description == "\N{KEY}"
    with pytest.raises(ConfigError, match="line 1, column 7: a string has an unpaired surrogate"):
        local_kms.parse_local_kms(r'Keys: "\ud800"')


VALID = seed_text(AES, aliases=[("alias/a", 1)])
PIECES = ["\n", "  ", "- ", ": ", "[", "{", "&a ", "*a", "<<: ", "? ", "~", "!!int ", "!!map ", '"\\U', "\0", "---\n"]


@given(st.integers(0, len(VALID)), st.integers(0, 40), st.lists(st.sampled_from(PIECES), max_size=4))
def test_a_damaged_file_is_read_or_refused_with_a_message(start, length, pieces):
    try:
        said = local_kms.parse_local_kms(VALID[:start] + "".join(pieces) + VALID[start + length :])[1]
    except ConfigError as error:
        said = str(error)
    assert SECRET not in str(said)
