"""A PKCS #11 module's crashes, hangs and errors affect at most the calls in flight."""

import fcntl
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from keycluster.cluster.wire.frames import frame
from keycluster.cluster.wire.pkcs11 import CKA
from keycluster.node.common.pkcs11.token_files import COPY, LOCK, TOKEN_FILE, TokenFiles
from keycluster.node.hsm.token.interface import (
    CiphertextRefused,
    KeyNotAccepted,
    TokenError,
    TokenFailed,
    TokenFull,
    Use,
)
from keycluster.node.hsm.token.pkcs11.messages import Batch, MakeKey, MakeToken, UseKeys, encode
from keycluster.node.hsm.token.pkcs11.process import PROGRAM
from keycluster.node.hsm.token.pkcs11.token import ModuleSettings, Pkcs11Token, TokenSecrets, make_token
from tests.support.full import FULL
from tests.support.node.hsm.token.faults import TokenFaults
from tests.support.node.hsm.token.tokens import SECRET, opened, settings

NAME = bytes(16)
ENCRYPT = Use(NAME, True, b"hello", b"")
SECRETS = TokenSecrets.derive(SECRET)
KILLED_KEYS = 200 if FULL else 12


@pytest.mark.slow
async def test_a_process_killed_while_it_makes_a_key(softhsm_token: Path, faults: TokenFaults) -> None:
    """The call is carried out by the next process."""
    token = Pkcs11Token(faults.settings(softhsm_token), SECRETS)
    async with opened(token):
        for function, call in (("C_GenerateKey", token.make_key), ("C_UnwrapKey", None)):
            faults.order(function, "hang")
            async with trio.open_nursery() as nursery:
                if call:
                    nursery.start_soon(call)
                else:
                    nursery.start_soon(token.take_key, NAME, await token.make_key())
                os.kill(await faults.hanging(), signal.SIGKILL)
        assert isinstance((await token.use([ENCRYPT]))[0], bytes)


@pytest.mark.slow
@pytest.mark.timeout(1_200 if FULL else 120)
async def test_no_acknowledged_key_is_lost_by_kills(softhsm_token: Path) -> None:
    """SoftHSM stores a key in steps. Killed between them it leaves half a key, which never counts as one."""
    token = Pkcs11Token(settings(softhsm_token), SECRETS)
    acknowledged = []
    async with opened(token):
        wrapped = await token.make_key()
        for number in range(KILLED_KEYS):
            name = number.to_bytes(16, "big")
            async with trio.open_nursery() as nursery:
                if number % 2:  # Processes that never respond are restarted with increasing backoff.
                    nursery.start_soon(_kill_after, 0.001 * (number // 2 % 16), token.keeper.pids())
                try:
                    await token.take_key(name, wrapped)
                    acknowledged.append(name)
                except TokenError:
                    pass
    again = Pkcs11Token(settings(softhsm_token), SECRETS)
    async with opened(again):
        assert set(acknowledged) <= set(await again.keys())
        [sealed] = await again.use([Use(acknowledged[0], True, b"hello", b"")])
        assert isinstance(sealed, bytes)
        for name in await again.keys():
            assert await again.use([Use(name, False, sealed, b"")]) == [b"hello"]
        for number in range(KILLED_KEYS):  # Each can be made where it failed.
            await again.take_key(number.to_bytes(16, "big"), wrapped)
        await again.delete_key(acknowledged[0])
        assert acknowledged[0] not in await again.keys()


def token_file(folder: Path) -> Path:
    [file] = folder.glob(f"tokens/*/{TOKEN_FILE}")
    return file


async def test_a_process_killed_while_it_logs_in(softhsm_token: Path) -> None:
    """SoftHSM leaves an empty file then. All that was in the token is still there."""
    token = Pkcs11Token(settings(softhsm_token), SECRETS)
    async with opened(token):
        await token.take_key(NAME, await token.make_key())
    token_file(softhsm_token).write_bytes(b"")
    again = Pkcs11Token(settings(softhsm_token), SECRETS)
    async with opened(again):
        assert await again.keys() == [NAME]
        assert isinstance((await again.use([ENCRYPT]))[0], bytes)


async def test_no_copy_brings_an_erased_token_back(softhsm_token: Path) -> None:
    file = token_file(softhsm_token)
    token = Pkcs11Token(settings(softhsm_token), SECRETS)
    async with opened(token):
        before = file.read_bytes()
        await token.zeroise()
    assert file.with_name(COPY).read_bytes() != before


async def _kill_after(seconds: float, pids: list[int]) -> None:
    await trio.sleep(seconds)
    for pid in pids:
        os.kill(pid, signal.SIGKILL)


async def test_a_process_killed_while_it_uses_a_key(softhsm_token: Path, faults: TokenFaults) -> None:
    """Another process handles the call."""
    token = Pkcs11Token(faults.settings(softhsm_token), SECRETS)
    async with opened(token):
        await token.take_key(NAME, await token.make_key())
        await token.use([ENCRYPT])
        faults.order("C_Encrypt", "hang")
        answers = []
        async with trio.open_nursery() as nursery:

            async def use() -> None:
                answers.extend(await token.use([ENCRYPT]))

            nursery.start_soon(use)
            os.kill(await faults.hanging(), signal.SIGKILL)
        assert [type(answer) for answer in answers] == [bytes]


@pytest.mark.slow
async def test_a_hanging_module_holds_up_only_its_own_calls(
    softhsm_token: Path, faults: TokenFaults, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other calls succeed meanwhile, the hanging one times out, and the token then recovers."""
    monkeypatch.setattr(UseKeys, "seconds", 3.0)
    monkeypatch.setattr(MakeKey, "seconds", 1.0)
    token = Pkcs11Token(faults.settings(softhsm_token), SECRETS)
    async with opened(token):
        await token.take_key(NAME, await token.make_key())
        await token.use([ENCRYPT])
        faults.order("C_Encrypt", "hang")
        async with trio.open_nursery() as nursery:

            async def hang() -> None:
                [answer] = await token.use([ENCRYPT])
                assert isinstance(answer, TokenFailed)
                assert "didn't respond" in str(answer)

            nursery.start_soon(hang)
            hanging = await faults.hanging()
            for _ in range(5):
                assert isinstance((await token.use([ENCRYPT]))[0], bytes)
            assert hanging in token.key_users.pids()  # So these were answered while it hung.
        faults.order("C_GenerateKey", "hang")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(faults.hanging)
            with pytest.raises(TokenFailed, match="didn't respond"):
                await token.make_key()
        await token.make_key()


@pytest.mark.slow
async def test_a_stopped_process_is_replaced(softhsm_token: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A process that hangs outside of the module, where it can't end itself, is ended too."""
    monkeypatch.setattr(MakeKey, "seconds", 1.0)
    token = Pkcs11Token(settings(softhsm_token), SECRETS)
    async with opened(token):
        [stopped] = token.keeper.pids()
        os.kill(stopped, signal.SIGSTOP)
        with pytest.raises(TokenFailed, match="didn't respond"):
            await token.make_key()
        await token.make_key()
        assert stopped not in token.keeper.pids()


@pytest.mark.slow
async def test_a_module_that_crashes_again_and_again(softhsm_token: Path, faults: TokenFaults) -> None:
    """A call that crashes several processes fails. While no process can start, callers get the cause immediately."""
    token = Pkcs11Token(faults.settings(softhsm_token), SECRETS)
    async with opened(token):
        await token.take_key(NAME, await token.make_key())
        faults.order("C_Login", "crash always")
        for pid in token.key_users.pids():
            os.kill(pid, signal.SIGKILL)
        with trio.fail_after(10):
            assert isinstance((await token.use([ENCRYPT]))[0], TokenFailed)
        assert "exited" in (await token.status()).trouble
        faults.repair("C_Login")
        for _ in range(300):
            await trio.sleep(0.1)
            if not (await token.status()).trouble:
                break
        assert isinstance((await token.use([ENCRYPT]))[0], bytes)
        faults.order("C_Decrypt", "crash always")
        assert isinstance((await token.use([Use(NAME, False, bytes(40), b"")]))[0], TokenFailed)


async def test_a_token_without_room_is_full(softhsm_token: Path, faults: TokenFaults) -> None:
    """The token reports CKR_DEVICE_MEMORY, or SoftHSM's general error occurs only when storing the key."""
    token = Pkcs11Token(faults.settings(softhsm_token), SECRETS)
    async with opened(token):
        wrapped = await token.make_key()
        for code in ("0x31", "0x5"):
            faults.order("C_UnwrapKey", code)
            with pytest.raises(TokenFull):
                await token.take_key(NAME, wrapped)
            assert await token.keys() == []
        faults.order("C_UnwrapKey", "0x5 always")  # Nothing works: the key isn't to blame.
        with pytest.raises(TokenFailed):
            await token.take_key(NAME, wrapped)
        faults.repair("C_UnwrapKey")
        await token.take_key(NAME, wrapped)


async def test_a_broken_token_is_told_from_a_changed_ciphertext(softhsm_token: Path, faults: TokenFaults) -> None:
    """SoftHSM returns a general error for both."""
    token = Pkcs11Token(faults.settings(softhsm_token), SECRETS)
    async with opened(token):
        await token.take_key(NAME, await token.make_key())
        [sealed] = await token.use([ENCRYPT])
        assert isinstance(sealed, bytes)
        changed = Use(NAME, False, sealed[:-1] + bytes([sealed[-1] ^ 1]), b"")
        pids = token.key_users.pids()
        assert isinstance((await token.use([changed]))[0], CiphertextRefused)
        assert token.key_users.pids() == pids  # No process was replaced for it.
        faults.order("C_Decrypt", "0x5 always")
        for use in (changed, Use(NAME, False, sealed, b"")):
            [answer] = await token.use([use])
            assert type(answer) is TokenFailed


async def test_a_module_that_ignores_attributes_gets_no_masking_key(tmp_path: Path, faults: TokenFaults) -> None:
    """A token that would unwrap tenant keys readable isn't trusted with any."""
    module = faults.settings(tmp_path / "new")
    await make_token(module, SECRETS)
    token = Pkcs11Token(module, SECRETS)
    async with opened(token):
        faults.order("ignored", f"{CKA.UNWRAP_TEMPLATE} always")
        with pytest.raises(KeyNotAccepted, match="doesn't protect"):
            await token.make_masking_key()
        assert not await token.has_masking_key()
        faults.repair("ignored")
        await token.make_masking_key()


def test_log_ins_take_turns(softhsm_token: Path) -> None:
    """SoftHSM rewrites the token's file at each login. A process that reads it concurrently finds no token."""

    def is_free() -> bool:
        with (softhsm_token / "tokens" / LOCK).open() as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return False
            return True

    files = TokenFiles("keycluster", settings(softhsm_token).variables)
    with files.turn():
        with files.turn():
            pass
        assert not is_free()
    assert is_free()


async def test_a_wrong_pin_is_tried_once(softhsm_token: Path, faults: TokenFaults) -> None:
    """Tokens lock after a few wrong PINs, some erase themselves."""
    token = Pkcs11Token(faults.settings(softhsm_token), TokenSecrets.derive(b"another"))
    with pytest.raises(TokenFailed, match="rejected the PIN"):
        await token.run()
    assert faults.calls("C_Login") == 1


async def test_a_fault_at_the_start_is_outlived(softhsm_token: Path, faults: TokenFaults) -> None:
    """SoftHSM has such faults when several processes log in simultaneously."""
    faults.order("C_Login", "0x5")
    token = Pkcs11Token(faults.settings(softhsm_token), SECRETS)
    async with opened(token):
        assert await token.has_masking_key()


@pytest.mark.slow
async def test_what_is_no_token_is_said_in_one_line(softhsm_token: Path, tmp_path: Path) -> None:
    good = settings(softhsm_token)
    for bad, why in (
        (ModuleSettings(str(tmp_path / "none.so"), good.label, good.variables), "can't be loaded"),
        (ModuleSettings(sys.executable, good.label, good.variables), "can't be loaded"),
        (ModuleSettings(good.path, "other", good.variables), "no tokens labelled 'other'"),
        (ModuleSettings(good.path, good.label, {"SOFTHSM2_CONF": "/dev/null"}), "C_Initialize|no tokens"),
    ):
        with pytest.raises(TokenFailed, match=why) as caught:
            await Pkcs11Token(bad, SECRETS).run()
        assert "\n" not in str(caught.value)


async def test_making_a_token_keeps_what_is_there(softhsm_token: Path) -> None:
    """Repeating it from the same node changes nothing. Another owner's token is rejected."""
    await make_token(settings(softhsm_token), SECRETS)
    with pytest.raises(TokenFailed, match="rejected the PIN"):
        await make_token(settings(softhsm_token), TokenSecrets.derive(b"another"))
    token = Pkcs11Token(settings(softhsm_token), SECRETS)
    async with opened(token):
        assert await token.has_masking_key()


async def test_processes_show_no_secrets(softhsm_token: Path) -> None:
    """PINs are neither in arguments nor in the environment, and no process can be dumped."""
    token = Pkcs11Token(settings(softhsm_token), SECRETS)
    async with opened(token):
        for pid in (*token.keeper.pids(), *token.key_users.pids()):
            process = Path("/proc", str(pid))
            shown = (process / "cmdline").read_bytes()
            if os.geteuid() == 0:  # Nobody else may read it of a hardened process, not even its user.
                shown += (process / "environ").read_bytes()
            for secret in (SECRETS.officer_pin, SECRETS.user_pin, SECRETS.mark_key):
                assert secret not in shown
            [core] = [line for line in (process / "limits").read_text().splitlines() if "core file" in line]
            assert core.split()[4:6] == ["0", "0"]
    assert SECRETS.user_pin.decode() not in repr((token.__dict__, SECRETS))


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["hang", None])
def test_no_process_outlives_its_node(softhsm_token: Path, faults: TokenFaults, fault: str | None) -> None:
    """It exits when its input closes. If it hangs in the module, a kernel timer kills it."""
    module = faults.settings(softhsm_token)
    process = subprocess.Popen(
        [sys.executable, "-m", PROGRAM],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env={**os.environ, **module.variables},
    )
    assert process.stdin is not None
    assert process.stdout is not None
    if fault:
        faults.order("C_Login", fault)
    process.stdin.write(frame(encode(Batch([MakeToken(module.path, module.label, SECRETS.officer_pin)], 2.0))))
    process.stdin.close()
    if fault:
        trio.run(faults.hanging)
    assert process.wait(30) == (-signal.SIGALRM if fault else 0)
    process.stdout.close()


async def test_keys_of_strangers_do_not_end_processes(softhsm_token: Path) -> None:
    """A rejected key isn't a failure of the module."""
    token = Pkcs11Token(settings(softhsm_token), SECRETS)
    async with opened(token):
        pids = token.keeper.pids()
        with pytest.raises(KeyNotAccepted):
            await token.take_key(NAME, bytes(len(await token.make_key())))
        assert token.keeper.pids() == pids
