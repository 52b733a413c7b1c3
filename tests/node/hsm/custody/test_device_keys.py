"""Device keys, with members in this process and SoftHSM2 devices. Rules H6 and H7."""

from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import pairwise
from types import SimpleNamespace

import msgspec
import pytest
import trio
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from keycluster.cli.hsm import device_key as cli
from keycluster.cluster.wire.hsm import (
    Content,
    Decrypt,
    Encrypt,
    GenerateRandom,
    HsmCode,
    HsmRefusal,
    MakeKey,
    Spread,
)
from keycluster.cluster.wire.hsm_custody import SetBackupStore
from keycluster.cluster.wire.hsm_device_keys import AdoptDeviceKey, DeviceKey, DeviceKeyFound
from keycluster.cluster.wire.hsm_facts import DeviceMaterialFact, Fact, FactKind
from keycluster.cluster.wire.hsm_officer import Health, ReadHealth
from keycluster.node.common.hsm_protocol.facts import KMIP_KEY, content_of, device_key_of, kept_key_record_name
from keycluster.node.hsm.custody.backup_format import read_backup
from keycluster.officer.backup_client import confirm_backup, fetch_backup, set_backup_store
from keycluster.officer.journal import entry_for
from keycluster.officer.restore import RestorePlan
from tests.support.node.hsm.cluster_in_process import hsm_cluster
from tests.support.node.hsm.custody import (
    lose_and_restore,
    officer_with,
    require_two_of_three,
    rotate,
    send,
    set_recovery_key,
)
from tests.support.node.hsm.kmip.kmip_cluster import in_thread
from tests.support.node.hsm.token.devices import copy_device, key_value, put_keys, softhsm_device

OLD, NEW = b"o" * 16, b"n" * 16
FIRST, SECOND = DeviceKey("first", bytes(16)), DeviceKey("second", bytes(16))
"""For the tests without a device."""


@pytest.fixture(scope="module")
def device(tmp_path_factory):
    return softhsm_device(tmp_path_factory.mktemp("device"), "k1", "k2", "readable", "only-a", "different")


@asynccontextmanager
async def device_cluster(directory, device):
    """Yields two members with copies of the device, a recovery key, and the key `OLD`."""
    async with hsm_cluster(directory, azs=()) as cluster:
        for az in "ab":
            await cluster.add(az, device=device and copy_device(device, directory / f"device-{az}"))
        await cluster.until_all_serve()
        await set_recovery_key(cluster.officer, cluster)
        await cluster.running[0].keys.make(MakeKey(OLD), b"")
        yield cluster


async def adopt(cluster, label, officer=None):
    key = await cluster.running[0].device.identify(label)
    assert await send(officer or cluster.officer, AdoptDeviceKey(key)) == Spread()
    return key


async def back_up(cluster):
    content = (await fetch_backup(cluster.officer)).content
    assert not await confirm_backup(cluster.officer, read_backup(content).header)
    return content


async def use(cluster, place, *requests):
    """Returns the content or the error code of each request's response."""
    results = await cluster.running[place].keys.use(requests)
    return [each.content if isinstance(each, Content) else each.code for each in results]


async def encrypt(cluster, key=OLD, place=0):
    return (await use(cluster, place, Encrypt(key, b"data", b"context")))[0]


async def decrypt(cluster, *ciphertexts, key=OLD, place=1):
    return await use(cluster, place, *(Decrypt(key, each, b"context") for each in ciphertexts))


async def restart(cluster, place, **changes):
    await cluster.stop(place)
    cluster.configs[place] = replace(cluster.configs[place], **changes)
    await cluster.start(place)
    await cluster.until_all_serve()


@pytest.mark.slow
async def test_round_trips_and_altered_ciphertexts(tmp_path, device, monkeypatch):
    async with device_cluster(tmp_path, device) as cluster:
        key = await adopt(cluster, "k1")
        await back_up(cluster)
        plaintexts = [bytes([size % 17]) * size for size in (*range(40), *range(4_080, 4_097), 8_180, 8_192)]
        async with cluster.link(0) as one, cluster.link(1) as other:
            sealed = await one.ask_all([Encrypt(OLD, each, b"") for each in plaintexts])
            assert {each.content[:12] for each in sealed} == {key.id}, "a ciphertext lacks the device key"
            opened = await other.ask_all([Decrypt(OLD, each.content, b"") for each in sealed])
        assert [each.content for each in opened] == plaintexts
        assert len({each.content[12:28] for each in sealed}) == len(sealed)

        whole = await encrypt(cluster)
        inner = Cipher(algorithms.AES(key_value("k1")), modes.CBC(whole[12:28])).decryptor().update(whole[28:])
        assert (whole[:12], len(inner)) == (key.id, 48)
        altered = [whole[:n] + bytes([whole[n] ^ 1]) + whole[n + 1 :] for n in range(len(whole))]
        altered += [*(whole[:n] for n in range(28, len(whole))), whole + bytes(16), inner]
        refusals = await cluster.running[1].keys.use([Decrypt(OLD, each, b"context") for each in altered])
        assert {(each.code, each.message) for each in refusals} == {
            (HsmCode.CIPHERTEXT_INVALID, "the ciphertext doesn't verify")
        }
        assert await decrypt(cluster, altered[-3], whole) == [HsmCode.CIPHERTEXT_INVALID, b"data"]

        cbc = cluster.running[1].device.cbc

        async def garbling(calls, **_named):
            """A device that passes the test of its check value, but returns a wrong decryption."""
            return [each if call.encrypts else each[::-1] for call, each in zip(calls, await cbc(calls), strict=True)]

        monkeypatch.setattr(cluster.running[1].device, "cbc", garbling)
        assert await decrypt(cluster, whole) == [HsmCode.TOKEN_FAILED], "a device's fault counts as the data's"

        monkeypatch.setattr(cluster.running[1].device, "cbc", lambda _calls, **_named: trio.Event().wait())
        async with cluster.link(1) as link:
            with trio.move_on_after(0.2):
                await link.ask(Decrypt(OLD, whole, b"context"), Content)
            assert await link.ask(GenerateRandom(1), Content), "a probe doesn't wait for the device"


@pytest.mark.slow
async def test_each_ciphertext_needs_exactly_the_device_key_of_its_period(tmp_path, device, monkeypatch):
    monkeypatch.setattr("keycluster.node.hsm.custody.device_keys.TEST_EVERY_S", 0.2)
    async with device_cluster(tmp_path, device) as cluster:
        ciphertexts, status = [await encrypt(cluster)], cluster.running[1].device_keys.status
        for label in ("k1", "k2"):
            key = await adopt(cluster, label)
            assert not (await encrypt(cluster)).startswith(key.id), "no backup has the new material yet"
            assert status().keys_without_current == 1
            await back_up(cluster)
            ciphertexts.append(await encrypt(cluster))
            assert ciphertexts[-1].startswith(key.id)
            assert status().keys_without_current == 0
        await adopt(cluster, "k2")
        await rotate(cluster)
        await back_up(cluster)
        assert len(cluster.running[1].sharing.keys[OLD]) == 4
        ciphertexts.append(await encrypt(cluster))
        assert ciphertexts[-1].startswith(key.id)
        assert await decrypt(cluster, *ciphertexts) == [b"data"] * 4
        keys = cluster.running[1].keys
        materials = [each.material for each in await keys.use([Decrypt(OLD, each, b"context") for each in ciphertexts])]
        assert (materials[0], len(set(materials))) == (b"", 4)
        assert [each.material for each in await keys.use([Encrypt(OLD, b"data", b"")])] == materials[-1:]

        await in_thread(put_keys, cluster.configs[1].device, "k1:another value")
        assert await decrypt(cluster, *ciphertexts) == [b"data", HsmCode.TOKEN_FAILED, b"data", b"data"]
        await cluster.until(lambda: [bool(each.trouble) for each in status().keys] == [False, True])
        assert not status().trouble, "only a replaced key is missing"
        assert not cli.missing_keys(await cluster.officer.statuses())

        await restart(cluster, 1, device=None)
        assert await decrypt(cluster, *ciphertexts) == [b"data", *[HsmCode.TOKEN_FAILED] * 3]
        await cluster.running[1].keys.make(MakeKey(NEW), b"")
        assert [await encrypt(cluster, name, 1) for name in (OLD, NEW)] == [HsmCode.TOKEN_FAILED] * 2
        assert (await encrypt(cluster, NEW)).startswith(key.id)


@pytest.mark.slow
async def test_a_replaced_key_that_no_member_has_is_missing_until_it_is_retired(tmp_path, device, monkeypatch):
    monkeypatch.setattr("keycluster.node.hsm.custody.device_keys.TEST_EVERY_S", 0.2)
    async with device_cluster(tmp_path, device) as cluster:
        await cluster.running[0].sharing.set_device_key(FIRST, entropy=cluster.environment.entropy)
        await back_up(cluster)
        current = await adopt(cluster, "k2")
        await restart(cluster, 0, device=replace(cluster.configs[0].device, retired_keys=("first", "k2")))
        assert [each.key for each in cluster.running[0].device_keys.status().keys] == [current, FIRST], "both encrypt"
        await back_up(cluster)
        assert cli.missing_keys(await cluster.officer.statuses()) == [FIRST]

        await restart(cluster, 1, device=replace(cluster.configs[1].device, retired_keys=("first",)))
        await cluster.until(lambda: not cluster.running[0].device_keys.status().trouble)
        assert not cli.missing_keys(await cluster.officer.statuses())


@pytest.mark.virtual_time
async def test_members_look_for_a_key_one_at_a_time(tmp_path, monkeypatch):
    async def find(_self, _label):
        began.append(trio.current_time())
        await trio.sleep(2)
        return DeviceKeyFound(None, "no such key")

    began = []
    monkeypatch.setattr("keycluster.node.hsm.custody.device_keys.DeviceKeys._find", find)
    async with hsm_cluster(tmp_path, azs="abc") as cluster:
        for ask, argument in ((send, AdoptDeviceKey(FIRST)), (cli.find_key, "typo")):
            with pytest.raises(HsmRefusal, match="hsm-c: no such key"):
                await ask(cluster.officer, argument)
    assert [later - earlier > 1 for earlier, later in pairwise(began)] == [True] * 5


@pytest.mark.virtual_time
async def test_an_automatic_backup_switches_existing_keys(tmp_path):
    async with device_cluster(tmp_path, None) as cluster:
        await set_backup_store(cluster.officer, SetBackupStore(str(tmp_path / "store"), 7))
        await trio.sleep(60)
        assert isinstance(await encrypt(cluster), bytes)
        await cluster.running[0].sharing.set_device_key(FIRST, entropy=cluster.environment.entropy)
        await trio.sleep(180)
        for place, node in cluster.running.items():
            assert node.device_keys.status().keys_without_current == 0
            assert await encrypt(cluster, place=place) is HsmCode.TOKEN_FAILED, "it needs the absent device"


@pytest.mark.slow
async def test_a_member_enforces_the_conditions_of_an_adoption(tmp_path, device):
    async with device_cluster(tmp_path, device) as cluster:
        await in_thread(put_keys, cluster.configs[1].device, "readable::readable", "only-a::absent", "different:b")
        for label, reason in (("readable", "hsm-b: "), ("only-a", "hsm-b: "), ("different", "have different keys")):
            with pytest.raises(HsmRefusal, match=reason):
                await adopt(cluster, label)
        with pytest.raises(HsmRefusal, match="the devices have 'k1'"):
            await send(cluster.officer, AdoptDeviceKey(DeviceKey("k1", bytes(16))))
        await cluster.stop(1)
        with pytest.raises(HsmRefusal, match=r"hsm-b: .* can't be reached"):
            await adopt(cluster, "k1")
        assert cluster.running[0].sharing.device_key is None

        await cluster.start(1)
        await cluster.until_all_serve()
        await require_two_of_three(cluster)
        with pytest.raises(HsmRefusal, match="too few approvals"):
            await adopt(cluster, "k1", officer_with(cluster, "alice"))
        asked = []
        key = await adopt(cluster, "k1", officer_with(cluster, "alice", "bob", asked=asked))
        assert f"{key}: if it is lost, their data is LOST" in asked[0].challenges[0].command


@pytest.mark.virtual_time
async def test_a_record_can_neither_lose_nor_change_its_device_key(tmp_path):
    async with device_cluster(tmp_path, None) as cluster:
        await cluster.running[0].keys.make(MakeKey(KMIP_KEY), b"")
        await cluster.cut(0, 1)
        a, b = (cluster.running[place].sharing for place in (0, 1))
        await a.set_device_key(FIRST, entropy=cluster.environment.entropy)

        await a.new_key(NEW, request_id=b"", made_at=0)
        [record] = a.keys[NEW].values()
        for name, device_key in (
            (record.name, None),
            (record.name, SECOND),
            (NEW + b"hsm-a", None),
            (NEW + b"hsm-a", FIRST),
        ):
            content = msgspec.structs.replace(content_of(record, DeviceMaterialFact), device_key=device_key)
            await b.learn([a.sign(record.kind, name, content)])
            assert NEW not in b.keys
        assert (await b.learn([cluster.tenant.signer.say(FactKind.DEVICE_KEY, b"cluster", SECOND)])).refused

        # b keeps the key under its own name, and has no record of the adoption.
        await b.learn([b.sign(record.kind, kept_key_record_name(record, b.me.node), record.content)])
        assert [b.device_key, *map(device_key_of, b.keys[NEW].values())] == [FIRST, FIRST]
        await b.new_key(KMIP_KEY, request_id=b"", made_at=0, is_additional=True)
        assert [*map(device_key_of, b.keys[KMIP_KEY].values())] == [None, None]
        assert len(msgspec.msgpack.decode(next(iter(b.keys[OLD].values())).content)) == 5, "as in release 0.5.0"

        cluster.running[1].others.note_lacking(a.me.node, "the token is full")
        assert [await encrypt(cluster, place=1), *await decrypt(cluster, FIRST.id + bytes(64))] == [
            HsmCode.NOT_READY
        ] * 2


@pytest.mark.virtual_time
@pytest.mark.parametrize("is_backup_older", [False, True])
async def test_a_restore_keeps_the_device_key_in_force(tmp_path, is_backup_older):
    async with device_cluster(tmp_path, None) as cluster:
        before, older = await encrypt(cluster), await back_up(cluster)
        await cluster.running[0].sharing.set_device_key(FIRST, entropy=cluster.environment.entropy)
        newer = await back_up(cluster)
        assert [(each[7], read_backup(each).header.device_keys) for each in (older, newer)] == [(2, ()), (3, (FIRST,))]

        journal = [entry_for(AdoptDeviceKey(FIRST), 0)] if is_backup_older else []
        report = await lose_and_restore(cluster, older if is_backup_older else newer, journal=journal)
        await cluster.add("c")
        await cluster.until_all_serve()
        assert report.device_keys == (FIRST,)
        assert await decrypt(cluster, before) == [b"data"]
        await back_up(cluster)
        async with cluster.link(1) as link:
            assert (await link.ask(ReadHealth(), Health)).trouble == "its device key is unavailable"
            with pytest.raises(HsmRefusal, match="device key 'first'") as refused:
                await link.ask(Encrypt(OLD, b"x", b""), Content)
            assert refused.value.retryable


@pytest.mark.parametrize(
    ("earlier", "later", "expected"),
    [
        ([FIRST], [], None),
        ([FIRST], [SECOND], SECOND),
        ([FIRST, SECOND], [], SECOND),
        ([SECOND], [], None),
        ([], [SECOND], SECOND),
    ],
)
def test_the_journal_overrides_a_backup_only_with_a_later_device_key(earlier, later, expected):
    backup = SimpleNamespace(records=[Fact(FactKind.DEVICE_KEY, b"cluster", 1, "a", msgspec.msgpack.encode(FIRST))])
    journal = [entry_for(AdoptDeviceKey(key), 0) for key in (*earlier, *later)]
    assert RestorePlan(backup, journal[len(earlier) :], journal=journal).later_device_key() == expected
