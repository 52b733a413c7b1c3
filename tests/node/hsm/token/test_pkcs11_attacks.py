"""An attacker with the token's user PIN and every wrapped key gets no plaintext key (security.md, 15).

Each attack runs twice: against the product's attributes, and with the attribute that stops it weakened. The second run
must recover the key.
"""

from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

import pytest
import trio
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.keywrap import aes_key_unwrap

from keycluster.node.hsm.token.interface import TokenError
from keycluster.node.hsm.token.pkcs11.objects import PROOF_AAD, PROOF_BYTES
from keycluster.node.hsm.token.pkcs11.token import TokenSecrets, make_token
from tests.support.node.hsm.token import crypto_user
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
PROCESSES.set_forkserver_preload(["__main__", crypto_user.__name__])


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
    except (InvalidTag, ValueError):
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
