"""A seal and a device log in to modules that behave as vendors' do, and not as SoftHSM2 does."""

from dataclasses import replace
from functools import partial

import pytest
import trio

from keycluster.cluster.wire.pkcs11 import CKR
from keycluster.node.common.seals import devices
from keycluster.node.common.seals.sealing import SealUnavailable
from keycluster.node.common.settings.seals import SealConfig, SealKind
from keycluster.node.common.system.environment import RealDisk
from keycluster.node.hsm.token.device.client import Device, DeviceFailed
from tests.support.node.hsm.token.devices import PIN, copy_device, softhsm_device
from tests.support.node.hsm.token.tokens import opened

pytestmark = pytest.mark.slow
REFUSED = (DeviceFailed, SealUnavailable)


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    return softhsm_device(tmp_path_factory.mktemp("device"), "a")


@pytest.fixture
def config(original, faults, tmp_path):
    return faults.around(copy_device(original, tmp_path / "device"))


async def use_seal(config):
    settings = {name: getattr(config, name) for name in ("module", "token", "pin_file", "variables")}
    seal = SealConfig(SealKind.PKCS11, key="a", **settings)
    owner = devices.SealOwner("", "a", config.pin_file.parent, RealDisk())
    await trio.to_thread.run_sync(partial(devices.encrypt_secret, seal, owner, bytes(32)))


async def use_device(config):
    failure = None
    async with opened(device := Device(config, config.pin_file.parent, RealDisk())):
        try:
            await device.identify("a")
        except DeviceFailed as error:
            failure = error
    if failure is not None:
        raise failure


each_use = pytest.mark.parametrize("use", [use_seal, use_device])


@each_use
async def test_a_faulty_slot_is_skipped_and_named_if_no_token_matches(config, faults, use):
    faults.order("slot", f"{CKR.FUNCTION_FAILED} always")
    await use(config)
    with pytest.raises(REFUSED, match=r"no tokens labelled 'other'.*CKR_FUNCTION_FAILED.*'device'"):
        await use(replace(config, token="other"))


@each_use
async def test_a_locked_appliance_is_not_taken_for_a_wrong_pin(config, faults, use):
    faults.order("locked", f"{CKR.USER_TYPE_INVALID} always")
    with pytest.raises(REFUSED, match="absent or locked"):
        await use(config)
    faults.order("locked", "0")
    await use(config)


@each_use
async def test_a_module_without_gcm_may_keep_the_login_in_each_session(config, faults, use):
    faults.order("gcm", f"{CKR.MECHANISM_INVALID} always")
    faults.order("session", f"{CKR.USER_NOT_LOGGED_IN} always")
    await use(config)


@each_use
@pytest.mark.parametrize(
    ("code", "logins"),
    [(CKR.GENERAL_ERROR, 1), (CKR.USER_TYPE_INVALID, 1), (CKR.DEVICE_ERROR, 2), (CKR.SESSION_COUNT, 2)],
)
async def test_a_pin_is_sent_again_only_after_a_fault_of_the_device(config, faults, use, code, logins):
    faults.order("C_Login", f"{code} always")
    for attempt in range(2):
        with pytest.raises(REFUSED, match=code.name if attempt < logins else "rejected the PIN"):
            await use(config)
    assert faults.calls("C_Login") == faults.calls("C_CloseAllSessions") == logins


async def test_a_seal_and_a_device_share_one_attempt_even_at_the_same_moment(config, faults):
    async def refused(use):
        with pytest.raises(REFUSED, match="rejected the PIN"):
            await use(config)

    config.pin_file.write_text("last year's")
    async with trio.open_nursery() as nursery:
        for use in (use_seal, use_device, use_device):
            nursery.start_soon(refused, use)
    assert faults.calls("C_Login") == 1
    config.pin_file.write_text(PIN)
    await use_seal(config)
    await use_device(config)


@each_use
async def test_sessions_are_closed_before_an_exit(config, faults, use):
    await use(config)
    assert faults.calls("C_CloseAllSessions") == 1
