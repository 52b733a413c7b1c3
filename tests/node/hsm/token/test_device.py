"""A member's client of its device, with SoftHSM2 and injected faults."""

import hashlib
import os
import signal
from dataclasses import replace

import pytest
import trio
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from keycluster.cluster.wire.hsm_device_keys import DeviceKey
from keycluster.node.common.system.environment import RealDisk
from keycluster.node.hsm.token.device import client
from keycluster.node.hsm.token.device.client import Device, DeviceFailed
from keycluster.node.hsm.token.device.messages import CONTENT_BYTES_MAX, CbcCall
from tests.support.node.hsm.token.devices import PIN, copy_device, key_value, put_keys, softhsm_device
from tests.support.node.hsm.token.tokens import opened

pytestmark = pytest.mark.slow
IV = bytes(range(16))


def aes_cbc(seed, plaintext):
    return Cipher(algorithms.AES(key_value(seed)), modes.CBC(IV)).encryptor().update(plaintext)


def device_key(label, seed=None):
    """Computes the check value as docs/internals/formats.md defines it."""
    return DeviceKey(label, hashlib.sha256(aes_cbc(seed or label, b"keycluster/device-key/check/0001")).digest()[:16])


A, B = device_key("a"), device_key("b")


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    keys = ("a", "b", "open::readable", "loose::extractable", "twin:1", "twin:2:duplicate")
    return softhsm_device(tmp_path_factory.mktemp("device"), *keys)


@pytest.fixture
def config(original, faults, tmp_path, monkeypatch):
    monkeypatch.setattr(client, "BACKOFF_S_MAX", client.BACKOFF_S_MIN)
    return faults.around(copy_device(original, tmp_path / "device"))


def device_of(config, **changes):
    return Device(replace(config, **changes), config.pin_file.parent, RealDisk())


async def until(condition):
    with trio.fail_after(60):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(0.02)


async def until_usable(device):
    with trio.fail_after(60):
        while await device.cbc([CbcCall(A, True, IV, IV)]) != [aes_cbc("a", IV)]:  # noqa: ASYNC110
            await trio.sleep(0.02)


@pytest.mark.parametrize("part_bytes", [1_024, 16_384])
async def test_concurrent_and_cancelled_callers_get_their_own_standard_cbc(config, part_bytes):
    async def round_trips(key, size):
        plaintexts = [os.urandom(size) for _ in range(20)]
        with trio.move_on_after(0.001):
            await device.cbc([CbcCall(key, True, IV, bytes(size))] * 20)
        ciphertexts = await device.cbc([CbcCall(key, True, IV, each) for each in plaintexts])
        assert ciphertexts == [aes_cbc(key.label, each) for each in plaintexts]
        assert await device.cbc([CbcCall(key, False, IV, each) for each in ciphertexts]) == plaintexts

    async with opened(device := device_of(config, part_bytes=part_bytes)), trio.open_nursery() as nursery:
        assert await device.identify("a") == A
        for size in (16, 1_024, 1_040, CONTENT_BYTES_MAX):
            nursery.start_soon(round_trips, A, size)
            nursery.start_soon(round_trips, B, size)
        for size in (15, CONTENT_BYTES_MAX + 16):
            with pytest.raises(ValueError, match="in blocks"):
                await device.cbc([CbcCall(A, True, IV, bytes(size))])


async def test_only_a_unique_and_secret_key_is_identified(config):
    reasons = {"none": "no AES key", "open": "can be read", "loose": "is extractable", "twin": "2 keys labelled"}
    async with opened(device := device_of(config)):
        for label, reason in reasons.items():
            with pytest.raises(DeviceFailed, match=reason):
                await device.identify(label)
        for seed in "12":
            await device.verify(device_key("twin", seed))
    async with opened(device := device_of(config, allow_extractable=True)):
        assert await device.identify("loose") == device_key("loose")
        await device.verify(device_key("loose"))


async def test_another_key_under_the_label_fails_only_its_own_calls_until_it_returns(config):
    async with opened(device := device_of(config)):
        await device.verify(A)
        worker = device.pid
        put_keys(config, "a:other")
        for encrypts in (True, False):
            swapped, intact = await device.cbc([CbcCall(A, encrypts, IV, IV), CbcCall(B, True, IV, IV)])
            assert isinstance(swapped, DeviceFailed)
            assert intact == aes_cbc("b", IV)
        assert "has another key" in str(swapped)
        put_keys(config, "a")
        await until_usable(device)
        assert device.pid == worker


async def test_a_ciphertext_that_does_not_decrypt_is_withheld(config, faults):
    faults.order("C_Decrypt", "garble")
    async with opened(device := device_of(config)):
        [faulty] = await device.cbc([CbcCall(A, True, IV, IV)])
        assert "didn't decrypt its own" in str(faulty)
        await until_usable(device)


async def test_no_result_is_returned_if_the_key_changes_during_its_batch(config, faults):
    faults.order("C_Decrypt", "garble always")
    async with opened(device := device_of(config)):
        with pytest.raises(DeviceFailed, match="gives wrong results"):
            await device.identify("a")
        [result] = await device.cbc([CbcCall(A, False, IV, IV)])
        assert "its key has changed" in str(result)


@pytest.mark.parametrize(("fault", "reason"), [("crash", "exited"), ("hang", "respond"), ("0x32", "DEVICE_REMOVED")])
async def test_a_fault_fails_calls_and_replaces_the_worker(config, faults, fault, reason):
    async with opened(device := device_of(config, timeout_seconds=2 if fault == "hang" else 20)):
        await until_usable(device)
        worker = device.pid
        faults.order("C_Encrypt", f"{fault} always")
        with pytest.raises(DeviceFailed, match=reason):
            await device.verify(A)
        await until(lambda: device.trouble or device.pid != worker)
        faults.repair("C_Encrypt")
        await until_usable(device)
        assert not os.path.exists(f"/proc/{worker}")


async def test_a_device_that_logs_in_but_hangs_stays_unavailable(config, faults):
    async with opened(device := device_of(config)):
        await device.verify(A)
        faults.order("C_Encrypt", "hang")
        os.kill(device.pid, signal.SIGKILL)
        await until(lambda: faults.calls("C_Encrypt") == 2)
        with pytest.raises(DeviceFailed, match="exited"):
            await device.verify(A)


async def test_an_overloaded_device_sheds_calls_without_a_restart(config, faults, monkeypatch):
    async with opened(device := device_of(config, timeout_seconds=2)):
        await until_usable(device)
        faults.order("C_Encrypt", "slow always")
        first, *_, last = await device.cbc([CbcCall(A, True, IV, IV)] * 1_000)
        assert first == aes_cbc("a", IV)
        assert isinstance(last, DeviceFailed)
        await device.verify(A)
        assert faults.calls("C_Login") == 1

        monkeypatch.setattr(client, "QUEUED_REQUESTS_MAX", 0)
        with pytest.raises(DeviceFailed, match="too many requests"):
            await device.verify(A)


async def test_a_rejected_pin_is_tried_once_across_restarts_until_its_file_changes(config, faults):
    config.pin_file.write_text("wrong-pin")
    for is_last in (False, True):
        async with opened(device := device_of(config)):
            with pytest.raises(DeviceFailed, match="rejected the PIN") as raised:
                await device.verify(A)
            assert "wrong-pin" not in str(raised.value)
            assert faults.calls("C_Login") == 1
            if is_last:
                config.pin_file.write_text(PIN)
                await until_usable(device)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
async def test_a_byte_order_mark_is_no_part_of_the_pin(config, encoding):
    config.pin_file.write_bytes(f"{PIN}\r\na comment\r\n".encode(encoding))
    async with opened(device := device_of(config)):
        await device.verify(A)


async def test_only_the_first_line_of_a_pin_file_must_be_unicode(config):
    config.pin_file.write_bytes(f"{PIN}\r\nchang\xe9 en mai\r\n".encode("cp1252"))
    async with opened(device := device_of(config)):
        await device.verify(A)


async def test_a_device_that_is_absent_at_the_start_is_found_later(config, tmp_path):
    [token] = config.pin_file.parent.glob("tokens/*/")
    token.rename(tmp_path / "unplugged")
    async with opened(device := device_of(config)):
        with pytest.raises(DeviceFailed, match="no tokens labelled 'device'"):
            await device.verify(A)
        (tmp_path / "unplugged").rename(token)
        await until_usable(device)


async def test_no_pin_is_tried_until_its_rejection_can_be_recorded(config, faults, tmp_path):
    async with opened(device := Device(config, tmp_path / "data", RealDisk())):
        with pytest.raises(DeviceFailed, match="can't be recorded"):
            await device.verify(A)
        (tmp_path / "data").mkdir()
        await until_usable(device)
        assert faults.calls("C_Login") == 1
        assert not os.listdir(tmp_path / "data")


async def test_a_key_that_another_member_identified_must_be_secret_here_too(config):
    async with opened(device := device_of(config)):
        for label, reason in (("open", "can be read"), ("loose", "is extractable")) * 2:
            with pytest.raises(DeviceFailed, match=reason):
                await device.verify(device_key(label))
