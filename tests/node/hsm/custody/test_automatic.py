"""Members store backups by themselves, and a key counts as backed up only on evidence."""

from contextlib import asynccontextmanager

import pytest
import trio
from msgspec import msgpack

from keycluster.cluster.crypto.approvals import ApprovalFailed
from keycluster.cluster.environment import ObjectStoreFailed
from keycluster.cluster.wire.hsm import (
    Content,
    Decrypt,
    DeleteKey,
    Encrypt,
    HsmCode,
    HsmRefusal,
    KeyMade,
    MakeKey,
    Spread,
)
from keycluster.cluster.wire.hsm_applications import Attributes
from keycluster.cluster.wire.hsm_attributes import Extra
from keycluster.cluster.wire.hsm_custody import ConfirmBackup, SetBackupStore
from keycluster.cluster.wire.hsm_facts import FactKind
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Usage
from keycluster.node.common.hsm_protocol.facts import is_kmip_object, without_session_keys
from keycluster.node.common.object_stores.directory_archive import DirectoryArchive, open_archive
from keycluster.node.hsm.custody import automatic
from keycluster.node.hsm.custody.backup_format import BackupInvalid, read_backup
from keycluster.node.hsm.custody.backup_store import DAY_S, HOUR_S, ListedBackup, expired
from keycluster.node.hsm.kmip.spec import KeyPairAlgorithm, Operation, Tag
from keycluster.node.hsm.kmip.ttlv import enumeration, integer, structure
from keycluster.node.hsm.token.interface import Use
from keycluster.officer.backup_client import confirm_backup, fetch_backup, set_backup_store
from keycluster.officer.stored_backups import merge_backups, newest_backups
from tests.support.node.hsm.applications import application_cluster, code_of
from tests.support.node.hsm.cluster_in_process import hsm_cluster
from tests.support.node.hsm.custody import (
    lose_and_restore,
    officer_with,
    opened_backup,
    require_two_of_three,
    rotate,
    send,
    set_recovery_key,
)
from tests.support.node.hsm.kmip.kmip_cluster import attribute, call, create, named

pytestmark = pytest.mark.slow

KEY, OTHER = b"k" * 16, b"o" * 16
MINUTE_S = 60


class BackedUp:
    def __init__(self, hsm, directory):
        self.hsm, self.setting = hsm, SetBackupStore(str(directory / "store"), 7)
        self.store = open_archive(directory / "store", hsm.environment)

    async def enable(self, officer=None):
        return (await set_backup_store(officer or self.hsm.officer, self.setting))[1]

    def reported(self, field="keys_without_backup"):
        return {getattr(node.backups.status(), field) for node in self.hsm.running.values()}

    async def names(self):
        return await self.store.names(f"{self.hsm.cluster_id}/", after="", count=1_000)

    async def ask(self, request, response=KeyMade, place=0):
        async with self.hsm.link(place, identity=self.hsm.new_client("region")) as link:
            return await link.ask(request, response)

    async def restorable(self, *members):
        return {record.name[:16] for record in await self.restorable_records(*members) if record.kind is FactKind.KEY}

    async def restorable_records(self, *members):
        found = await newest_backups(self.store, members=members)
        contents = {id(each.file): each.content for each in found}
        merged, _ = merge_backups(
            found, lambda file: opened_backup(self.hsm, contents[id(file)]), are_chosen=bool(members)
        )
        return merged.records


@asynccontextmanager
async def backed_up(directory, azs="ab", *, is_enabled=True):
    async with hsm_cluster(directory, azs=azs) as hsm:
        site = BackedUp(hsm, directory)
        await site.ask(MakeKey(KEY))
        assert site.reported() == {1}
        await set_recovery_key(hsm.officer, hsm)
        if is_enabled:
            assert await site.enable()
            assert site.reported() == {0}
        yield site


async def hang(*_arguments, **_named):
    await trio.sleep_forever()


async def refuse(*_arguments, **_named):
    raise ObjectStoreFailed("AccessDenied")


@pytest.mark.virtual_time
async def test_a_file_counts_once_it_is_confirmed_and_until_the_recovery_key_changes(tmp_path):
    async with backed_up(tmp_path, is_enabled=False) as site:
        hsm = site.hsm
        header = read_backup((await fetch_backup(hsm.officer)).content).header
        await site.ask(MakeKey(OTHER))
        assert await code_of(send(hsm.officer, ConfirmBackup(bytes(16)))) is HsmCode.INVALID
        assert site.reported() == {2}
        assert not await confirm_backup(hsm.officer, header)
        await hsm.add("c")
        await hsm.until_all_serve()
        assert site.reported() == {1}
        await rotate(hsm)
        assert site.reported() == {2}


@pytest.mark.virtual_time
async def test_an_emptied_store_is_reported_and_refilled(tmp_path, monkeypatch):
    async with backed_up(tmp_path) as site:
        with monkeypatch.context() as patch:
            patch.setattr(DirectoryArchive, "create", refuse)
            for name in await site.names():
                await site.store.remove(name)
            await trio.sleep(MINUTE_S)
            assert (site.reported(), site.reported("trouble")) == ({1}, {"AccessDenied"})
        await trio.sleep(MINUTE_S)
        assert (site.reported(), await site.restorable()) == ({0}, {KEY})
        await rotate(site.hsm)
        assert site.reported() == {1}


@pytest.mark.virtual_time
@pytest.mark.parametrize("fault", ["damaged", "mount a shared one", "lost with this cluster", "has finished"])
async def test_a_store_that_would_not_restore_does_not_count(tmp_path, monkeypatch, fault):
    create = DirectoryArchive.create

    async def own_key(*_):
        return f"arn:aws:kms:local:111122223333:key/{KEY.hex()}"

    async with backed_up(tmp_path, is_enabled=fault == "has finished") as site:
        if fault == "damaged":
            monkeypatch.setattr(DirectoryArchive, "create", lambda self, name, data: create(self, name, data[::-1]))
        elif fault == "lost with this cluster":
            monkeypatch.setattr(DirectoryArchive, "encryption_key", own_key)
        elif fault == "mount a shared one":
            site.hsm.running[1].backups._open_store = lambda _, environment: open_archive(tmp_path / "b", environment)
        if fault == "has finished":
            monkeypatch.setattr(DirectoryArchive, "names", hang)
            await trio.sleep(MINUTE_S + 1)
        else:
            assert not await site.enable()
        assert site.reported() == {1}
        assert all(fault in trouble for trouble in site.reported("trouble"))


class Creations:
    """The ways to create a permanent key or object. Each begins at the first member."""

    def __init__(self, site, user, uid, session_key):
        self.site, self.node = site, site.hsm.running[0]
        curve = attribute("Cryptographic Algorithm", enumeration(0, KeyPairAlgorithm.EC))
        pair = structure(Tag.COMMON_TEMPLATE_ATTRIBUTE, curve, attribute("Cryptographic Length", integer(0, 256)))
        self.each = {
            "key store": lambda: site.ask(MakeKey(OTHER)),
            "application": lambda: user.generate_key(KeyType.P256, Usage.SIGN, Attributes("new", b"n")),
            "certificate": lambda: user.store_certificate(site.hsm.tenant_ca, Attributes("ca", b"c")),
            "kept session key": lambda: user.set_attributes(session_key.name, Attributes("kept", b"k")),
            "KMIP key": lambda: self.kmip(*create()),
            "KMIP pair": lambda: self.kmip(Operation.CREATE_KEY_PAIR, [pair]),
            "KMIP rekey": lambda: self.kmip(Operation.REKEY, [uid]),
        }

    async def kmip(self, *request):
        if refusal := (await call(self.node, *request)).refusal:
            raise HsmRefusal(HsmCode(refusal.outcome), str(refusal))

    def stored(self):
        return permanent([record for _, record in self.node.sharing.store.after(0)])


def permanent(records):
    """The keys and objects among the records. An application's object exists once it has attributes."""
    return {
        (record.kind, record.name)
        for record in without_session_keys(records)
        if record.kind in (FactKind.KEY, FactKind.OBJECT_ATTRIBUTES) or is_kmip_object(record)
    }


@asynccontextmanager
async def creations(directory):
    async with application_cluster(directory) as cluster:
        site = BackedUp(cluster.hsm, directory)
        user = await cluster.user("web", places=[0])
        await set_recovery_key(site.hsm.officer, site.hsm)
        assert await site.enable()
        await site.ask(MakeKey(KEY))
        uid = named((await call(site.hsm.running[0], *create())).payload[-1].value)
        session = Attributes("session", b"s", msgpack.encode(Extra(is_session_key=True)))
        yield Creations(site, user, uid, await user.generate_key(KeyType.P256, Usage.SIGN, session))


@pytest.mark.virtual_time
async def test_a_backup_has_each_new_key_before_a_client_can_use_it(tmp_path):
    async with creations(tmp_path) as made:
        for name, creation in made.each.items():
            before = made.stored()
            await creation()
            assert before < made.stored() <= permanent(await made.site.restorable_records()), name


@pytest.mark.virtual_time
@pytest.mark.parametrize("name", ["application", "kept session key", "KMIP pair"])
async def test_a_backup_that_preceded_an_objects_record_restores_the_object(tmp_path, name):
    async with creations(tmp_path) as made:
        await made.each[name]()
        hsm, stored, keys = made.site.hsm, made.stored(), await made.node.token.application_keys()
        [newest] = await newest_backups(made.site.store, members=["hsm-a"])
        await lose_and_restore(hsm, newest.content)
        assert stored <= permanent([record for _, record in hsm.running[0].sharing.store.after(0)])
        assert len(await hsm.running[0].token.application_keys()) == len(keys) - (name != "kept session key")


@pytest.mark.virtual_time
async def test_the_first_creation_of_an_outage_leaves_nothing_that_a_client_could_find(tmp_path, monkeypatch):
    async with creations(tmp_path) as made:
        for name, creation in made.each.items():
            before = made.stored()
            with monkeypatch.context() as patch:
                patch.setattr(DirectoryArchive, "create", refuse)
                assert await code_of(creation()) is HsmCode.BACKUPS_FAILING, name
            # A region creates no KMS key for material that it was refused.
            assert made.stored() == before or name == "key store", name
            await trio.sleep(2 * automatic.ROUND_S)


@pytest.mark.virtual_time
async def test_a_creation_does_not_wait_for_ever_for_a_store_that_hangs(tmp_path, monkeypatch):
    async with creations(tmp_path) as made:
        before = made.stored()
        monkeypatch.setattr(DirectoryArchive, "create", hang)
        for name in ("KMIP key", "application"):
            assert await code_of(made.each[name]()) is HsmCode.BACKUPS_FAILING
        assert made.stored() == before


@pytest.mark.virtual_time
@pytest.mark.parametrize("way_out", ["repair", "off"])
async def test_while_backups_fail_nothing_is_created_but_existing_keys_work(tmp_path, monkeypatch, way_out):
    async with creations(tmp_path) as made:
        site, before = made.site, made.stored()
        monkeypatch.setattr(DirectoryArchive, "names", refuse)
        await trio.sleep(MINUTE_S)
        for creation in made.each.values():
            with pytest.raises(HsmRefusal, match="hsm backup off"):
                await creation()
        assert made.stored() == before
        await site.ask(Encrypt(KEY, b"data", b""), Content)

        if way_out == "off":
            await send(site.hsm.officer, SetBackupStore(""))
        else:
            monkeypatch.undo()
            await trio.sleep(MINUTE_S)
        for creation in made.each.values():
            await creation()


@pytest.mark.virtual_time
async def test_clients_create_at_another_member_if_the_backups_of_one_fail(tmp_path, monkeypatch):
    async with creations(tmp_path) as made:
        monkeypatch.setattr(made.node.backups._series.store, "create", refuse)
        assert await code_of(made.site.ask(MakeKey(OTHER))) is HsmCode.BACKUPS_FAILING
        await made.site.ask(MakeKey(OTHER), place=1)
        assert OTHER in await made.site.restorable()
        await made.each["application"]()
        assert made.stored() <= permanent(await made.site.restorable_records())


@pytest.mark.virtual_time
async def test_a_burst_of_creations_shares_backups_and_leaves_few(tmp_path):
    async with backed_up(tmp_path) as site:
        before, keys = len(await site.names()), [bytes([number]) * 16 for number in range(1, 41)]
        async with site.hsm.link(0, identity=site.hsm.new_client("region")) as link:
            assert {type(each) for each in await link.ask_all([MakeKey(key) for key in keys[:20]])} == {KeyMade}
            assert len(await site.names()) < before + 10
            for key in keys[20:]:
                await link.ask(MakeKey(key), KeyMade)
        await trio.sleep(MINUTE_S)
        assert len(await site.names()) <= before + 5
        assert await site.restorable() == {KEY, *keys}


@pytest.mark.virtual_time
async def test_session_keys_cause_no_backup(tmp_path):
    async with application_cluster(tmp_path) as cluster:
        site, user = BackedUp(cluster.hsm, tmp_path), await cluster.user("web")
        assert await code_of(site.enable()) is HsmCode.NOT_ENABLED
        await set_recovery_key(cluster.hsm.officer, cluster.hsm)
        assert await site.enable()
        for is_session_key in (True, False):
            before, extra = len(await site.names()), msgpack.encode(Extra(is_session_key=is_session_key))
            key = await user.generate_key(KeyType("p-256"), Usage.SIGN, Attributes("key", b"k", extra))
            assert site.reported() == {not is_session_key}
            records = opened_backup(cluster.hsm, (await fetch_backup(cluster.hsm.officer)).content).records
            assert any(record.name == key.name for record in records) is not is_session_key
            await trio.sleep(MINUTE_S)
            await user.delete(key.name)
            await trio.sleep(MINUTE_S)
            assert (len(await site.names()) == before) is is_session_key


@pytest.mark.virtual_time
async def test_a_lagging_member_with_a_fast_clock_hides_nothing(tmp_path):
    async with backed_up(tmp_path, "abc") as site:
        hsm = site.hsm
        hsm.clock_errors_s["hsm-c"] = 2 * HOUR_S
        await hsm.cut(0, 2)
        await hsm.cut(1, 2)
        await site.ask(MakeKey(OTHER))
        async with hsm.officer.link(hsm.members[2]) as link:
            await link.ask(DeleteKey(KEY), Spread)
        await trio.sleep(MINUTE_S)
        assert await site.restorable() == {OTHER}
        await hsm.stop(2)
        await hsm.officer.remove("hsm-c", force=True)
        await trio.sleep(MINUTE_S)
        with pytest.raises(BackupInvalid, match="its member was removed"):
            await site.restorable()
        assert await site.restorable("hsm-a", "hsm-b") == {KEY, OTHER}
        assert await site.restorable("hsm-a", "hsm-c") == {OTHER}
        await rotate(hsm)
        await trio.sleep(MINUTE_S)
        with pytest.raises(BackupInvalid, match="a later recovery key"):
            await site.restorable()


@pytest.mark.virtual_time
async def test_a_restored_cluster_writes_only_when_told_and_then_replaces_the_old_one(tmp_path):
    async with backed_up(tmp_path) as site:
        first = (await newest_backups(site.store))[0]
        await site.hsm.add("c")
        await site.ask(DeleteKey(KEY), Spread)
        await trio.sleep(MINUTE_S)
        before = await site.names()
        await lose_and_restore(site.hsm, first.content, name="new.example")
        await trio.sleep(MINUTE_S)
        assert (site.reported(), await site.names()) == ({1}, before)
        assert await site.enable()
        with pytest.raises(BackupInvalid, match=r"member-hsm-c/.* the deletion of key"):  # The restore never knew it.
            await site.restorable()
        assert await site.restorable("new.example") == {KEY}
        await site.store.create(first.name.replace("/0000", "/0001"), first.content)
        with pytest.raises(BackupInvalid, match="under another name"):
            await site.restorable()


@pytest.mark.virtual_time
async def test_the_setting_needs_the_quorum_even_with_unattended_backups(tmp_path):
    async with backed_up(tmp_path, is_enabled=False) as site:
        for bad in (SetBackupStore("relative"), SetBackupStore("s3://a:b@c"), SetBackupStore("/store", 0)):
            assert await code_of(send(site.hsm.officer, bad)) is HsmCode.INVALID
        await require_two_of_three(site.hsm, has_unattended_backups=True)
        for request in (site.setting, SetBackupStore("")):
            with pytest.raises(ApprovalFailed):
                await send(site.hsm.officer, request)
        asked = []
        assert await site.enable(officer_with(site.hsm, "alice", "bob", asked=asked))
        assert site.setting.place in asked[0].challenges[0].command


@pytest.mark.virtual_time
async def test_deleting_a_backup_takes_two_clocks(tmp_path, monkeypatch):
    monkeypatch.setattr(automatic, "HOUR_S", 1)
    async with backed_up(tmp_path) as site:
        first = set(await site.names())
        for number, (fast, kept) in enumerate([("", first), ("hsm-a", first), ("hsm-b", set())]):
            site.hsm.clock_errors_s[fast] = 8 * DAY_S
            await site.ask(MakeKey(bytes([number]) * 16))
            await trio.sleep(MINUTE_S)
            assert first.intersection(await site.names()) == kept
        assert len(await site.restorable()) == 4


@pytest.mark.parametrize(
    ("days", "deleted"),
    [
        ([1], ""),
        ([1, 2, 99], "0"),
        ([95, 95.001, 95.002, 99.5, 99.501, 99.502], "1"),
        ([98, 0, 1, 99], ""),
        ([1, 900, 2, 3], "2"),
    ],
)
def test_retention_counts_from_a_backups_replacement(days, deleted):
    backups = [ListedBackup(str(number), number, day * DAY_S) for number, day in enumerate(days)]
    assert "".join(expired(backups, now_s=100 * DAY_S, keep_days=7)) == deleted


@pytest.mark.virtual_time
@pytest.mark.parametrize("is_automatic", [False, True])
async def test_new_material_encrypts_once_a_backup_and_every_member_have_it(tmp_path, monkeypatch, is_automatic):
    async with backed_up(tmp_path, "abc", is_enabled=is_automatic) as site:
        hsm, ciphertexts = site.hsm, []
        [old] = hsm.running[0].sharing.keys[KEY]

        async def uses_old_material():
            await trio.sleep(MINUTE_S)
            ciphertexts.append((await site.ask(Encrypt(KEY, b"data", b""), Content, 1)).content)
            is_old = await hsm.running[1].token.use([Use(old, False, ciphertexts[-1], b"")]) == [b"data"]
            assert site.reported("exposed_keys") == {is_old}
            return is_old

        with monkeypatch.context() as patch:
            patch.setattr(DirectoryArchive, "create", refuse)
            await rotate(hsm)
            content = b"" if is_automatic else (await fetch_backup(hsm.officer)).content
            assert await uses_old_material()
        await hsm.stop(2)
        if content:
            assert not await confirm_backup(hsm.officer, read_backup(content).header)
        assert await uses_old_material()
        content = content or (await newest_backups(site.store))[0].content
        await hsm.start(2)
        assert not await uses_old_material()
        assert len(hsm.running[0].sharing.keys[KEY]) == 2
        await lose_and_restore(hsm, content)
        async with hsm.link(0, identity=hsm.new_client("region")) as link:
            for each in ciphertexts:
                assert (await link.ask(Decrypt(KEY, each, b""), Content)).content == b"data"


@pytest.mark.virtual_time
async def test_a_restore_asks_about_the_keys_that_only_suspended_members_have_backed_up(tmp_path):
    async with backed_up(tmp_path, "abc") as site:
        hsm, later = site.hsm, b"l" * 16
        await hsm.stop(2)
        await site.ask(MakeKey(OTHER))
        await site.ask(DeleteKey(KEY), Spread)
        await trio.sleep(MINUTE_S)
        for place in (0, 1):
            await hsm.stop(place)
        await hsm.start(2)
        for node in ("hsm-a", "hsm-b"):
            await hsm.officer.remove(node)
        await hsm.add("d")
        await hsm.until_all_serve()
        await site.ask(MakeKey(later), place=2)
        await trio.sleep(MINUTE_S)
        with pytest.raises(BackupInvalid, match=f"is of a former member, .* key {OTHER.hex()}"):
            await site.restorable()
        assert await site.restorable("hsm-c", "hsm-d") == {KEY, later}
        assert await site.restorable("hsm-a", "hsm-c") == {OTHER, later}
        await rotate(hsm)
        await trio.sleep(MINUTE_S)
        for members in ((), ("hsm-a", "hsm-c")):
            with pytest.raises(BackupInvalid, match="shares of the earlier recovery key"):
                await site.restorable(*members)
        assert await site.restorable("hsm-c", "hsm-d") == {KEY, later}


@pytest.mark.virtual_time
async def test_a_partition_after_a_rotation_gives_each_key_one_new_material(tmp_path):
    async with backed_up(tmp_path, "abc") as site:
        await rotate(site.hsm)
        for place in (0, 1):
            await site.hsm.cut(place, 2)
        await trio.sleep(MINUTE_S)
        site.hsm.cuts.clear()
        await trio.sleep(MINUTE_S)
        assert {len(node.sharing.keys[KEY]) for node in site.hsm.running.values()} == {2}
