"""A restored cluster has every record of the backup, and a modified backup restores nothing."""

import hashlib

import pytest
import trio
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import load_der_private_key

from keycluster.cluster.crypto.approvals import ApprovalFailed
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
from keycluster.cluster.wire.hsm_facts import FactKind
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Usage
from keycluster.cluster.wire.hsm_officer import DeleteUser, RevokeCertificate, SetPassword
from keycluster.node.common.identity.recovery_key import derive_recovery_key
from keycluster.node.hsm.custody import backup_format
from keycluster.node.hsm.custody.backup_format import BackupInvalid, open_backup, read_backup
from keycluster.node.hsm.custody.recovery_key import last_backup_s
from keycluster.node.hsm.kmip.spec import Operation
from keycluster.node.hsm.token.interface import TokenFailed, TokenFull
from keycluster.node.hsm.token.software import SoftwareToken
from keycluster.officer import OfficerFailed, read_status
from keycluster.officer.backup_client import fetch_backup
from keycluster.officer.journal import Event, JournalEntry, entries_after, entry_for
from keycluster.officer.restore import RestorePlan, check_cluster_is_lost, restore_cluster
from tests.support.node.hsm.applications import PASSWORD, application_cluster, sign_and_verify
from tests.support.node.hsm.cluster_in_process import hsm_cluster
from tests.support.node.hsm.custody import (
    SHARED_KEY,
    back_up,
    lose_and_restore,
    officer_with,
    opened_backup,
    require_two_of_three,
    rotate,
    send,
    set_recovery_key,
)
from tests.support.node.hsm.kmip.kmip_cluster import call, create, named
from tests.support.node.hsm.rotations import partition

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_polls")]

KEY, GONE, LATER_GONE = b"k" * 16, b"g" * 16, b"l" * 16


@pytest.mark.virtual_time
async def test_old_materials_only_decrypt_and_later_revocations_are_repeated(tmp_path):
    async with hsm_cluster(tmp_path) as cluster:
        await set_recovery_key(cluster.officer, cluster)
        async with cluster.link(0) as link:
            for name in (KEY, GONE, LATER_GONE):
                await link.ask(MakeKey(name), KeyMade)
            await link.ask(DeleteKey(GONE), Spread)
            old = (await link.ask(Encrypt(KEY, b"old", b""), Content)).content
        await send(cluster.officer, SetPassword("app", "password"))
        [old_material] = cluster.running[0].sharing.keys[KEY]
        content = (await fetch_backup(cluster.officer)).content
        assert all(last_backup_s(node.sharing.store.get) for node in cluster.running.values())
        later = [DeleteUser("app"), DeleteUser("kmip/db"), RevokeCertificate("ab"), DeleteKey(LATER_GONE)]
        report = await lose_and_restore(cluster, content, later=[entry_for(request, 1_000) for request in later])
        assert (report.undeleted, len(report.revoked)) == ([LATER_GONE.hex()], 3)
        async with cluster.link(0) as link:
            assert (await link.ask(Decrypt(KEY, old, b""), Content)).content == b"old"
            await back_up(cluster)
            [alone] = await link.ask_all([Encrypt(KEY, b"new", b"")])
            assert alone.code is HsmCode.TOO_FEW_COPIES
        await cluster.add("b", name="second")
        await cluster.until_all_serve()
        for place, node in cluster.running.items():
            async with cluster.link(place) as link:
                new = (await link.ask(Encrypt(KEY, b"new", b""), Content)).content
                for sealed, plain in ((old, b"old"), (new, b"new")):
                    assert (await link.ask(Decrypt(KEY, sealed, b""), Content)).content == plain
                with pytest.raises(HsmRefusal, match="was deleted"):
                    await link.ask(MakeKey(GONE), KeyMade)
            store = node.sharing.store
            assert (store.keys[old_material].left, store.keys[old_material].used) == (0, 0)
            assert node.users.find("app").is_locked
            assert node.users.is_shut_out("kmip/db")
            assert {fact.name for fact in store.of(FactKind.REVOCATION)} == {b"kmip/db", b"serial/ab"}
            assert set(node.sharing.others()) <= {"restored", "second"}
        assert [status.unbudgeted for status in (await cluster.officer.ask_each(read_status)).received.values()] == [
            0,
            0,
        ]


@pytest.mark.virtual_time
@pytest.mark.parametrize("history", ["plain", "rotated", "full token"])
async def test_a_restored_key_encrypts_only_what_a_second_restore_decrypts(tmp_path, monkeypatch, history):
    async def full(*_):
        raise TokenFull("the token is full")

    async with hsm_cluster(tmp_path) as cluster:
        await set_recovery_key(cluster.officer, cluster)
        async with cluster.link(0) as link:
            await link.ask(MakeKey(KEY), KeyMade)
        if history == "rotated":
            await rotate(cluster)
        content = await back_up(cluster)
        with monkeypatch.context() as patch:
            if history == "full token":
                patch.setattr(SoftwareToken, "make_key", full)
            await lose_and_restore(cluster, content)
        await cluster.add("b", name="second")
        await cluster.until_all_serve()
        await fetch_backup(cluster.officer)  # The officer never saves this one.
        await trio.sleep(60)
        for place, node in cluster.running.items():
            async with cluster.link(place, identity=cluster.new_client("region")) as link:
                [refusal] = await link.ask_all([Encrypt(KEY, b"new", b"")])
            assert refusal.code is HsmCode.AWAITS_BACKUP
            assert (node.backups.status().decrypt_only_keys, node.backups.status().exposed_keys) == (1, 0)

        content = await back_up(cluster)
        async with cluster.link(1, identity=cluster.new_client("region")) as link:
            new = (await link.ask(Encrypt(KEY, b"new", b""), Content)).content
        assert {node.backups.status().decrypt_only_keys for node in cluster.running.values()} == {0}
        await lose_and_restore(cluster, content, "again")
        async with cluster.link(0, identity=cluster.new_client("region")) as link:
            assert (await link.ask(Decrypt(KEY, new, b""), Content)).content == b"new"


async def test_kmip_objects_certificates_and_key_shares_are_restored(tmp_path):
    async with application_cluster(tmp_path) as applications:
        cluster = applications.hsm
        await set_recovery_key(cluster.officer, cluster)
        uid = named((await call(cluster.running[0], *create())).payload[-1].value)
        kmip_key = await call(cluster.running[0], Operation.GET, [uid])
        alice, _ = await applications.user("alice"), await applications.user("bob")
        key = await alice.generate_key(KeyType.P256, Usage.SIGN, Attributes("root", b"id"))
        await alice.store_certificate(cluster.tenant_ca, Attributes("root", b"id"))
        await alice.share(key.name, "bob")
        await lose_and_restore(cluster, (await fetch_backup(cluster.officer)).content)
        await cluster.add("b", name="second")
        await cluster.until_all_serve()
        for place, node in cluster.running.items():
            assert (await call(node, Operation.GET, [uid])).payload == kmip_key.payload != ()
            assert (await call(node, *create())).payload
            bob = applications.client("bob", places=[place])
            await bob.log_in("bob", PASSWORD)
            assert {each.public for each in await bob.objects()} == {key.public, cluster.tenant_ca}
            await sign_and_verify(bob, key)


async def test_an_old_member_that_returns_stays_apart_and_keeps_its_keys(tmp_path):
    async with hsm_cluster(tmp_path, azs=("a",)) as cluster:
        await set_recovery_key(cluster.officer, cluster)
        await require_two_of_three(cluster, has_unattended_backups=True)
        content = (await fetch_backup(cluster.officer)).content
        backup = open_backup(read_backup(content), SHARED_KEY, entropy=cluster.environment.entropy)
        for name, text in (("new", "still running on hsm-a"), ("hsm-a", "used before")):
            with pytest.raises(OfficerFailed, match=text):
                await check_cluster_is_lost(
                    cluster.config("a", name), RestorePlan(backup), (), environment=cluster.environment
                )
        old = cluster.members[0], cluster.configs[0]
        assert (await lose_and_restore(cluster, content)).quorum.threshold == 2
        with pytest.raises(ApprovalFailed):
            await send(cluster.officer, DeleteKey(KEY))
        cluster.members.append(old[0])
        cluster.configs.append(old[1])
        await cluster.start(1)
        officer = officer_with(cluster, "alice", "bob")
        await officer.learn_members()
        assert [member.node for member in officer.members] == ["restored"]
        assert await cluster.running[1].token.has_masking_key()
        assert (await lose_and_restore(cluster, content, "again", keeps_quorum=False)).quorum.threshold == 0
        assert await send(cluster.officer, DeleteKey(KEY)) == Spread()


@pytest.mark.virtual_time
async def test_an_interrupted_restore_resumes_only_with_its_backup(tmp_path, monkeypatch):
    async with hsm_cluster(tmp_path) as cluster:
        await set_recovery_key(cluster.officer, cluster)
        async with cluster.link(0) as link:
            await link.ask(MakeKey(KEY), KeyMade)
        environment, config = cluster.environment, cluster.config("a", "restored")
        contents = [(await fetch_backup(cluster.officer)).content for _ in range(2)]
        first, second = (open_backup(read_backup(each), SHARED_KEY, entropy=environment.entropy) for each in contents)

        async def fail(*_):
            raise TokenFailed("the token is unplugged")

        with monkeypatch.context() as patch:
            patch.setattr(SoftwareToken, "take_key", fail)
            with pytest.raises(OfficerFailed, match=r"incomplete \(the token is unplugged"):
                await restore_cluster(config, RestorePlan(first), environment=environment)
        with pytest.raises(OfficerFailed, match="holds an HSM node already"):
            await restore_cluster(config, RestorePlan(second), environment=environment)
        await lose_and_restore(cluster, contents[0])
        assert len(cluster.running[0].sharing.keys[KEY]) == 2


@pytest.mark.virtual_time
async def test_a_damaged_or_edited_backup_is_rejected(tmp_path, monkeypatch):
    monkeypatch.setattr(backup_format, "CHUNK_BYTES", 1)
    async with hsm_cluster(tmp_path, azs=("a",)) as cluster:
        with pytest.raises(HsmRefusal, match="no recovery key"):
            await fetch_backup(cluster.officer)
        await set_recovery_key(cluster.officer, cluster)
        content, entropy = (await fetch_backup(cluster.officer)).content, cluster.environment.entropy
        node = cluster.running[0]
        secret = (
            node.users.find("kmsuser").password.hash,
            node.tls.identity().private_key,
            cluster.tenant.authority.private_key,
        )
    assert not any(each in content for each in secret)
    flipped = (content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :] for at in range(0, len(content), 29))
    for damaged in (*flipped, *(content[:at] for at in range(0, len(content), 29)), content[:-1], content + b"\0"):
        with pytest.raises(BackupInvalid):
            read_backup(damaged)
    with pytest.raises(BackupInvalid, match="wasn't created with these shares"):
        open_backup(read_backup(content), derive_recovery_key(bytes(32)), entropy=entropy)
    # The CA's holder can vouch for any signing key, so the encryption alone must protect the list of records.
    header, *chunks, end, _ = map(bytes, backup_format._frames(memoryview(content)[8:]))
    for kept in (chunks[:-1], [chunks[0], *chunks[2:]], [chunks[0], chunks[2], chunks[1], *chunks[3:]]):
        signed = content[:8] + b"".join(map(backup_format._frame, (header, *kept, end)))
        message = backup_format.LABEL + hashlib.sha256(signed).digest()
        signature = load_der_private_key(secret[1], None).sign(message, ec.ECDSA(SHA256()))
        with pytest.raises(BackupInvalid, match="was modified"):
            open_backup(read_backup(signed + backup_format._frame(signature)), SHARED_KEY, entropy=entropy)


@pytest.mark.parametrize(
    ("azs", "down", "is_repeated"), [("abc", (1, 2), True), ("abc", (2,), True), ("abc", (), False)]
)
@pytest.mark.virtual_time
async def test_a_revocation_that_the_backups_members_may_have_missed_is_repeated(tmp_path, azs, down, is_repeated):
    async with hsm_cluster(tmp_path, azs=azs) as cluster:
        await set_recovery_key(cluster.officer, cluster)
        before, missed = entry_for(RevokeCertificate("aa"), 1), entry_for(RevokeCertificate("bb"), 3)
        journal = [before, JournalEntry(2, Event.BACKUP, "01"), missed, JournalEntry(3, Event.PARTIAL_BACKUP, "02")]
        for place in down:
            await cluster.stop(place)
        fetched = await fetch_backup(
            cluster.officer,
            on_snapshot=lambda event, backup_id: journal.append(JournalEntry(4, event, backup_id.hex())),
        )
        later = entries_after(journal, backup_id=read_backup(fetched.content).header.backup_id, created_s=4)
        report = await lose_and_restore(cluster, fetched.content, later=later)
        assert report.revoked == (["certificate bb is revoked"] if is_repeated else [])


@pytest.mark.parametrize("revoked", ["user", "recovery key"])
@pytest.mark.virtual_time
async def test_a_backup_is_no_starting_point_while_a_member_lacks_a_revocation(tmp_path, revoked):
    async with hsm_cluster(tmp_path, azs="abc") as hsm:
        await set_recovery_key(hsm.officer, hsm)
        await partition(hsm, [0, 1], [2])
        if revoked == "user":
            await send(hsm.officer, DeleteUser("kmsuser"))
        else:
            await set_recovery_key(hsm.officer, hsm, version=2)
        events = []
        await fetch_backup(hsm.officer, on_snapshot=lambda event, _id: events.append(event))
        assert events == [Event.PARTIAL_BACKUP]


def test_the_journal_orders_by_position_and_otherwise_by_time():
    before, after = JournalEntry(9, Event.USER_DELETED, "a"), JournalEntry(1, Event.USER_DELETED, "b")
    entries = [before, JournalEntry(2, Event.BACKUP, "01"), after]
    assert entries_after(entries, backup_id=b"\1", created_s=5) == [after]
    assert entries_after(entries, backup_id=b"\2", created_s=5) == [before]
    entries[1] = JournalEntry(2, Event.BACKUP, "01", concurrent=1)
    assert entries_after(entries, backup_id=b"\1", created_s=5) == entries
    overtaken = [before, JournalEntry(2, Event.BACKUP, "01"), JournalEntry(3, Event.PARTIAL_BACKUP, "02", concurrent=2)]
    assert entries_after(overtaken, backup_id=b"\2", created_s=5) == overtaken


@pytest.mark.virtual_time
async def test_a_recovery_key_that_was_replaced_before_the_backup_stays_retired(tmp_path):
    """The member that made the backup may have missed the replacement."""
    async with hsm_cluster(tmp_path) as hsm:
        await set_recovery_key(hsm.officer, hsm)
        backup = opened_backup(hsm, (await fetch_backup(hsm.officer)).content)
    own, other = (JournalEntry(0, Event.RECOVERY_KEY_SET, key) for key in (backup.file.recovery_key_id, "another"))
    assert RestorePlan(backup, journal=[own, other]).retires_recovery_key
    assert not RestorePlan(backup, journal=[other, own]).retires_recovery_key
    assert not RestorePlan(backup, later=[other, own], journal=[other, own]).retires_recovery_key
    assert RestorePlan(backup, later=[other], journal=[other]).retires_recovery_key
    rotated = [other, JournalEntry(0, Event.ROTATED, backup.secrets.tenant.chain.id.hex())]
    assert not RestorePlan(backup, later=rotated, journal=rotated).retires_recovery_key
    assert RestorePlan(backup, journal=[*rotated, other]).retires_recovery_key
    assert not RestorePlan(backup, journal=[*rotated, other, own]).retires_recovery_key
    assert not RestorePlan(backup, journal=[other]).retires_recovery_key  # Another directory has set its key.
