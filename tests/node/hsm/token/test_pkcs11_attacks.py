"""An attacker with the token's user PIN and every wrapped key gets no plaintext key (security.md, 15).

Each attack runs twice: against the product's attributes, and with the attribute that stops it weakened. The second run
must recover the key. For application keys it is a nightly test.
"""

import hmac
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

import pytest
import trio
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.keywrap import aes_key_unwrap
from cryptography.hazmat.primitives.serialization import load_der_public_key

from keycluster.cluster.wire.hsm_mechanisms import KeyType, Mechanism, Operation
from keycluster.node.hsm.token.interface import KeyOperation, MaskedKey, TokenError
from keycluster.node.hsm.token.pkcs11.objects import PROOF_AAD, PROOF_BYTES
from keycluster.node.hsm.token.pkcs11.token import TokenSecrets, make_token
from keycluster.node.hsm.token.public_keys import pairwise_test
from tests.support.node.hsm.token import application_attacks, crypto_user
from tests.support.node.hsm.token.tokens import SECRET, settings, shown_keys

SECRETS = TokenSecrets.derive(SECRET)
ATTACKS = [
    (crypto_user.by_decrypting, crypto_user.masking_key_decrypts),
    (crypto_user.by_unwrapping_readable, crypto_user.masking_key_unwraps_readable),
    (crypto_user.by_changing_attributes, crypto_user.masking_key_is_modifiable),
    (crypto_user.by_wrapping_the_masking_key, crypto_user.masking_key_is_wrapped_by_anybody),
    (crypto_user.by_a_weak_second_masking_key, crypto_user.transport_key_lasts),
]


PROCESSES = get_context("forkserver")
"""Imports take a second, so they are done once in the fork server."""
PROCESSES.set_forkserver_preload(["__main__", application_attacks.__name__])


def another_process() -> ProcessPoolExecutor:
    """A process that keeps its state from call to call."""
    return ProcessPoolExecutor(1, mp_context=PROCESSES)


def reads_the_key(attack: crypto_user.Attack, folder: Path, weakness: Callable[[], None] | None) -> bool:
    with another_process() as keeper, another_process() as attacker:
        keeper.submit(crypto_user.open_keeper, settings(folder), SECRETS, weakness).result()
        wrapped = keeper.submit(crypto_user.make_key).result()
        transported = b""
        if attack is crypto_user.by_a_weak_second_masking_key:
            transported = keeper.submit(crypto_user.wait_for_masking_key).result()
        found = attacker.submit(crypto_user.play, attack, settings(folder), SECRETS.user_pin, wrapped, transported)
        return any(is_tenant_key(key, wrapped) for key in found.result())


def is_tenant_key(key: bytes, wrapped: bytes) -> bool:
    proof = wrapped[-PROOF_BYTES:]
    try:
        AESGCM(key).decrypt(proof[:12], proof[12:], PROOF_AAD)
    except InvalidTag, ValueError:
        return False
    return True


@pytest.fixture
def empty_token(tmp_path: Path) -> Callable[[str], Path]:
    def make(name: str) -> Path:
        trio.run(make_token, settings(tmp_path / name), SECRETS)
        return tmp_path / name

    return make


@pytest.mark.slow
@pytest.mark.parametrize(("attack", "weakness"), ATTACKS, ids=lambda function: function.__name__)
def test_the_tokens_user_reads_no_key(
    empty_token: Callable[[str], Path], attack: crypto_user.Attack, weakness: Callable[[], None]
) -> None:
    assert not reads_the_key(attack, empty_token("strong"), None)
    assert reads_the_key(attack, empty_token("weak"), weakness)


def test_no_key_shows_its_value(empty_token: Callable[[str], Path]) -> None:
    assert not reads_the_key(crypto_user.by_reading, empty_token("strong"), None)


def test_pkcs11_tool_shows_what_keys_may_do(empty_token: Callable[[str], Path]) -> None:
    """Tenant keys are sensitive, not extractable, and only encrypt and decrypt. The masking key never does."""
    module = settings(empty_token("token"))
    with another_process() as keeper:
        keeper.submit(crypto_user.open_keeper, module, SECRETS, None).result()
        keeper.submit(crypto_user.make_key).result()
    assert shown_keys(module, SECRETS.user_pin) == {
        crypto_user.NAME.hex(): ("encrypt, decrypt", "sensitive"),
        "masking key": ("wrap, unwrap", "sensitive, extractable"),
    }


@pytest.mark.parametrize("weakness", [None, crypto_user.nobody_marks_keys])
def test_keys_that_the_user_planted_are_not_the_nodes(
    empty_token: Callable[[str], Path], weakness: Callable[[], None] | None
) -> None:
    """Nothing is encrypted or wrapped under a key that somebody else put into the token. Without marks it would be."""
    folder = empty_token("token")
    with another_process() as keeper, another_process() as attacker:
        keeper.submit(crypto_user.open_keeper, settings(folder), SECRETS, weakness).result()
        keeper.submit(crypto_user.make_key).result()
        attacker.submit(crypto_user.plant_keys, settings(folder), SECRETS.user_pin).result()
    with another_process() as keeper:  # After a restart.
        keeper.submit(crypto_user.reopen_keeper, settings(folder), SECRETS, weakness).result()
        if weakness is None:
            for use in (crypto_user.encrypt, crypto_user.make_key):
                with pytest.raises(TokenError):
                    keeper.submit(use).result()
        else:
            sealed = keeper.submit(crypto_user.encrypt).result()
            assert AESGCM(crypto_user.KNOWN).decrypt(sealed[:12], sealed[12:], b"") == b"secret"
            wrapped = keeper.submit(crypto_user.make_key).result()
            assert is_tenant_key(aes_key_unwrap(crypto_user.KNOWN, wrapped[:-PROOF_BYTES]), wrapped)


# Application keys.

KEY_TYPES = (KeyType.RSA_2048, KeyType.P256, KeyType.SECP256K1, KeyType.AES_256, KeyType.HMAC)
APPLICATION_ATTACKS = [
    (application_attacks.by_decrypting_with_cbc, application_attacks.masking_key_decrypts),
    (application_attacks.by_decrypting, application_attacks.masking_key_decrypts),
    (application_attacks.by_unwrapping_readable, application_attacks.masking_key_unwraps_anything),
    (application_attacks.by_unwrapping_as_another_type, application_attacks.masking_key_unwraps_anything),
    (application_attacks.by_changing_attributes, application_attacks.masking_key_is_modifiable),
    (application_attacks.by_wrapping_the_masking_key, application_attacks.masking_key_is_wrapped_by_anybody),
    (application_attacks.by_wrapping_the_stored_key, application_attacks.stored_key_is_extractable),
]


def contains_secret(found: bytes, key: MaskedKey) -> bool:
    """Whether `found` is the secret key, or contains the private scalar, the private exponent or a prime."""
    if key.key_type.is_aes:
        return is_tenant_key(found, key.wrapped)
    if key.key_type is KeyType.HMAC:
        return hmac.digest(found, PROOF_AAD, "sha256").startswith(key.wrapped[-PROOF_BYTES:])
    public = load_der_public_key(key.public_key)
    size = 32 if key.key_type.is_ec else 128
    numbers = [int.from_bytes(found[at : at + size]) for at in range(len(found))]
    if key.key_type.is_ec:
        scalars = (number for number in numbers if 0 < number < public.curve.group_order)
        return any(ec.derive_private_key(scalar, public.curve).public_key() == public for scalar in scalars)
    n, e = public.public_numbers().n, public.public_numbers().e
    return any(number > 2**64 and n % number == 0 for number in numbers) or pow(2, e * int.from_bytes(found), n) == 2


def revealed_keys(attack, folder: Path, weakness: Callable[[], None] | None) -> list[KeyType]:
    with another_process() as keeper, another_process() as attacker:
        keeper.submit(crypto_user.open_keeper, settings(folder), SECRETS, weakness).result()
        keys = [keeper.submit(application_attacks.make_key, key_type).result() for key_type in KEY_TYPES]
        found = attacker.submit(application_attacks.play, attack, settings(folder), SECRETS.user_pin, keys).result()
    return [key.key_type for key, all_ in zip(keys, found, strict=True) if any(contains_secret(c, key) for c in all_)]


@pytest.mark.slow
@pytest.mark.parametrize("attack", [attack for attack, _ in APPLICATION_ATTACKS])
def test_the_tokens_user_reads_no_application_key(empty_token: Callable[[str], Path], attack) -> None:
    assert revealed_keys(attack, empty_token("strong"), None) == []


@pytest.mark.nightly
@pytest.mark.parametrize(("attack", "weakness"), APPLICATION_ATTACKS, ids=lambda function: function.__name__)
def test_each_attack_reads_application_keys_from_a_weakened_token(empty_token, attack, weakness) -> None:
    assert revealed_keys(attack, empty_token("weak"), weakness) == list(KEY_TYPES)


@pytest.mark.slow
def test_a_planted_application_key_is_never_used(empty_token: Callable[[str], Path]) -> None:
    """It has the real key's label and ID, so only the proof tells them apart."""
    module, encrypt = settings(empty_token("token")), Operation(Mechanism.AES_GCM_ENCRYPT, b"secret", nonce=bytes(12))
    symmetric = {KeyType.AES_256: encrypt, KeyType.HMAC: Operation(Mechanism.HMAC_SIGN, b"message")}
    uses = [KeyOperation(crypto_user.NAME, each, symmetric.get(each) or pairwise_test(each)) for each in KEY_TYPES]
    with another_process() as keeper, another_process() as attacker:
        keeper.submit(crypto_user.open_keeper, module, SECRETS, None).result()
        keys = [keeper.submit(application_attacks.make_key, key_type).result() for key_type in KEY_TYPES]
        assert all(isinstance(result, bytes) for result in keeper.map(application_attacks.operate, uses))
        attacker.submit(
            application_attacks.play, application_attacks.plant_key, module, SECRETS.user_pin, keys
        ).result()
    with another_process() as keeper:
        keeper.submit(crypto_user.reopen_keeper, module, SECRETS, None).result()
        for refusal in keeper.map(application_attacks.operate, uses):
            assert "isn't the one that the node stored" in refusal.text


@pytest.mark.slow
@pytest.mark.parametrize("weakness", [None, application_attacks.masking_key_does_everything])
def test_no_cipher_or_mac_works_with_a_masking_key(empty_token: Callable[[str], Path], weakness) -> None:
    module = settings(empty_token("token"))
    with another_process() as keeper, another_process() as attacker:
        keeper.submit(crypto_user.open_keeper, module, SECRETS, weakness).result()
        for key_type in KEY_TYPES:
            keeper.submit(application_attacks.make_key, key_type).result()
        usable = attacker.submit(application_attacks.usable_mechanisms, module, SECRETS.user_pin).result()
    of_masking_keys = [names for label, names in usable.items() if label.startswith("masking key")]
    assert len(of_masking_keys) == 5
    assert set().union(*of_masking_keys) >= {"cbc", "ctr"} if weakness else not any(of_masking_keys), usable
    of_others = {label.split()[0]: names for label, names in usable.items() if not label.startswith("masking key")}
    assert of_others == {
        "rsa-2048": {"pkcs1"},
        "p-256": set(),
        "secp256k1": set(),
        "aes-256": {"cbc", "ctr"},
        "hmac": {"hmac"},
    }


@pytest.mark.slow
def test_each_masking_key_allows_one_mechanism(empty_token: Callable[[str], Path]) -> None:
    """Read by another process, so the limit is in the token's files."""
    module = settings(empty_token("token"))
    with another_process() as keeper, another_process() as attacker:
        keeper.submit(crypto_user.open_keeper, module, SECRETS, None).result()
        keeper.submit(application_attacks.make_key, KeyType.P256).result()
        assert attacker.submit(application_attacks.count_mechanisms, module, SECRETS.user_pin).result() == [1] * 4
