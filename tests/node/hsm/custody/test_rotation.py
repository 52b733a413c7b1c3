"""A rotation of the CA and the masking keys, as the holder of the old ones sees it."""

import copy
from contextlib import suppress
from dataclasses import replace

import msgspec
import pytest
from cryptography.hazmat.primitives.keywrap import InvalidUnwrap, aes_key_unwrap, aes_key_unwrap_with_padding

from keycluster.cluster.crypto.approvals import ApprovalFailed
from keycluster.cluster.wire.hsm import (
    HSM_LINK_VERSION,
    Decrypt,
    DeleteKey,
    Done,
    Encrypt,
    HsmCode,
    HsmRefusal,
)
from keycluster.cluster.wire.hsm_applications import Attributes, DeleteCryptoUser, SetCryptoUser
from keycluster.cluster.wire.hsm_custody import BeginBackup
from keycluster.cluster.wire.hsm_facts import (
    FACT_BYTES_MAX,
    FACT_VERSION_MAX,
    MEMBERS_MAX,
    FactKind,
    KeyFact,
    MemberFact,
    ObjectFact,
)
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Usage
from keycluster.cluster.wire.hsm_officer import (
    ChangeMember,
    Facts,
    Introduce,
    ReadFacts,
    ReadStatus,
    RecordCertificate,
    SetPassword,
)
from keycluster.cluster.wire.hsm_rotation import (
    CERTIFICATES_MAX,
    DIGEST_BYTES,
    REGIONS_MAX,
    BeginRotation,
    Rotation,
    SettleSetAsideKeys,
)
from keycluster.node.common.hsm_protocol.facts import (
    KMIP_KEY,
    MEMBER_CERTIFICATE,
    content_of,
    has_key,
    key_record_name,
    masking_generation,
)
from keycluster.node.common.identity.pki import public_key_of
from keycluster.node.hsm.kmip.objects import SEALED, ManagedObject
from keycluster.node.hsm.state.masking_keys import MaskingKeys
from keycluster.node.hsm.token.interface import KeyNotAccepted, TokenKind
from keycluster.node.hsm.token.masking import MaskingKeyId
from keycluster.node.hsm.token.recovery import unwrap_each
from keycluster.officer import OfficerFailed, read_status, rotation
from keycluster.officer.backup_client import fetch_backup
from keycluster.officer.ceremony import join_cluster, renew_member
from keycluster.officer.link import OfficerLink
from keycluster.officer.rotation import (
    continue_rotation,
    plan_rotation,
    settle_set_aside_keys,
    valid_certificates,
)
from tests.support.node.hsm.applications import PASSWORD, application_cluster, code_of, sign_and_verify
from tests.support.node.hsm.cluster_in_process import hsm_cluster
from tests.support.node.hsm.custody import (
    begin,
    lose_and_restore,
    officer_with,
    opened_backup,
    require_two_of_three,
    rotate,
    send,
    set_recovery_key,
)
from tests.support.node.hsm.kmip import pykmip_client
from tests.support.node.hsm.kmip.kmip_cluster import in_thread, kmip_cluster
from tests.support.node.hsm.rotations import (
    EARLIER,
    LATER,
    as_officer,
    decrypts,
    make_key,
    partition,
)
from tests.support.node.hsm.token.tokens import KINDS_WITH_NIGHTLY_PKCS11

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_polls")]


def opens(backup, record):
    """Whether the masking keys in a backup of software tokens unwrap the key in a record."""
    wrapped = content_of(record, KeyFact if record.kind is FactKind.KEY else ObjectFact).wrapped
    for key in unwrap_each(backup.masking_keys, backup.secrets.rsa_private_key, kind=TokenKind.SOFTWARE).values():
        for unwrap in (aes_key_unwrap, aes_key_unwrap_with_padding):
            with suppress(InvalidUnwrap, ValueError):
                return bool(unwrap(key, wrapped))
    return False


@pytest.mark.parametrize("kind", KINDS_WITH_NIGHTLY_PKCS11)
async def test_an_earlier_backup_restores_its_keys_and_opens_no_later_one(tmp_path, kind):
    async with application_cluster(tmp_path, token_kind=kind) as cluster:
        hsm, web = cluster.hsm, await cluster.user("web")
        ciphertext = await make_key(hsm, EARLIER)
        earlier = await web.generate_key(KeyType.P256, Usage.SIGN, Attributes("earlier"))
        await set_recovery_key(hsm.officer, hsm)
        content = (await fetch_backup(hsm.officer)).content
        async with hsm.link(0):
            assert await rotate(hsm) == []
        await make_key(hsm, LATER)
        later = await web.generate_key(KeyType.P256, Usage.SIGN, Attributes("later"))
        await hsm.add("c")
        await hsm.until_all_serve()
        joined = cluster.client("web", places=[2])
        await joined.log_in("web", PASSWORD)
        for key in (earlier, later):
            await sign_and_verify(joined, key)
        store = hsm.running[0].sharing.store
        [store_key] = [record for record in store.of(FactKind.KEY) if record.name.startswith(LATER)]
        application_key = content_of(store.get(FactKind.APPLICATION_OBJECT, later.name), ObjectFact)

        hsm.tenant = opened_backup(hsm, content).secrets.tenant
        await lose_and_restore(hsm, content)
        assert await decrypts(hsm, EARLIER, ciphertext)
        restored = hsm.running[0]
        with pytest.raises(KeyNotAccepted):
            await restored.sharing.materials.take(store_key)
        with pytest.raises(KeyNotAccepted):
            await restored.sharing.objects._import(later.name, application_key)


async def test_the_retired_ca_has_no_rights(tmp_path):
    async with application_cluster(tmp_path) as cluster:
        hsm = cluster.hsm
        await cluster.user("web")
        thief, stolen = hsm.officer, copy.copy(hsm)
        async with thief.link(hsm.members[1]) as open_link:
            await read_status(open_link)
            await rotate(hsm)
            assert await code_of(read_status(open_link)) is HsmCode.NOT_ALLOWED
        for member in hsm.members:
            for request in (ReadStatus(), ReadFacts(), SetPassword("kmsuser", "its own password"), BeginBackup()):
                assert "retired this tenant directory" in (await as_officer(thief, member, request)).message
        # Each of these certificates is new, although it has a known name.
        for name in ("crypto-user/web/1", "kms", "hsm-b"):
            async with hsm.link(0, identity=stolen.new_client(name), log_in=False) as link:
                assert "retired CA" in (await link.ask_all([ReadFacts()]))[0].message
        identity = hsm.new_client("hsm-x")
        member = MemberFact("x", "127.0.0.1:1", public_key_of(identity.certificate), "software")
        record = stolen.tenant.signer.say(FactKind.MEMBER, b"hsm-x", member)
        async with hsm.link(0, identity=identity, log_in=False) as link:
            assert await code_of(link.ask(Introduce(record), Done)) is HsmCode.NOT_ALLOWED
        assert (await as_officer(hsm.officer, hsm.members[0], ChangeMember(record))).code is HsmCode.INVALID


@pytest.mark.virtual_time
async def test_a_member_cannot_plant_anything_for_the_rotation_that_removes_it(tmp_path):
    async with hsm_cluster(tmp_path, azs="abx") as hsm:
        honest, rogue = hsm.running[0], hsm.running[2]
        await make_key(hsm, EARLIER, 2)
        [material] = rogue.sharing.keys[EARLIER].values()
        planted = [
            rogue.sharing.sign(FactKind.KEY, key_record_name(LATER, "hsm-x", 1), material.content),
            rogue.sharing.sign(FactKind.MASKING_GENERATION, b"cluster", version=1),
            rogue.sharing.sign(FactKind.OBJECT, MEMBER_CERTIFICATE + b"hsm-a", b"junk"),
        ]
        for record in planted:
            assert not await rogue.others.tell([record])
        await rogue.token.make_masking_key(MaskingKeyId(1))
        spread = await MaskingKeys(rogue.sharing, rogue.others, token=rogue.token).spread(set(), generators=[])
        assert spread.missing == ("hsm-a", "hsm-b")
        assert await honest.token.masking_keys() == {MaskingKeyId(0)}
        record, member = honest.sharing.members()["hsm-x"]
        last = hsm.tenant.signer.say(record.kind, record.name, member, version=FACT_VERSION_MAX)
        await send(hsm.officer, ChangeMember(last))
        assert await rotate(hsm, remove=["hsm-x"]) == []


async def test_recorded_certificates_and_connected_regions_outlast_rotations(tmp_path):
    async with application_cluster(tmp_path) as cluster:
        hsm, web = cluster.hsm, await cluster.user("web")
        key = await web.generate_key(KeyType.P256, Usage.SIGN, Attributes("tls"))
        other_region = hsm.new_client("kms")
        async with hsm.link(1):
            for _ in range(3):
                await rotate(hsm)
            fresh = cluster.client("web")
            await fresh.log_in("web", PASSWORD)
            await sign_and_verify(fresh, key)
            await rotate(hsm, renewal_s=0)
        with pytest.raises(HsmRefusal, match="must issue a new one"):
            await sign_and_verify(web, key)
        await make_key(hsm, LATER)
        async with hsm.link(0, identity=other_region, log_in=False) as link:
            with pytest.raises(HsmRefusal, match="hsm register"):
                await link.log_in("kmsuser", hsm.password)
        await cluster.issue("web")
        hsm.tenant_ca = hsm.tenant.ca
        renewed = cluster.client("web")
        await renewed.log_in("web", PASSWORD)
        await sign_and_verify(renewed, key)


async def test_later_kmip_objects_are_encrypted_under_new_material(tmp_path):
    async with kmip_cluster(tmp_path) as cluster:
        hsm, files, unused = cluster.hsm, cluster.certify("kmip/db"), cluster.certify("kmip/unused")
        earlier = await in_thread(pykmip_client.create, files, cluster.port(0))
        await set_recovery_key(hsm.officer, hsm)
        content = (await fetch_backup(hsm.officer)).content
        await rotate(hsm)
        later = await in_thread(pykmip_client.create, files, cluster.port(0))
        assert await in_thread(pykmip_client.get, unused, cluster.port(0), earlier) == "PERMISSION_DENIED"
        hsm.tenant_ca = hsm.tenant.ca
        for client in (files, cluster.certify("kmip/db/renewed")):
            for uid in (earlier, later):
                assert await in_thread(pykmip_client.get, client, cluster.port(1), uid) == ""
        node, backup = hsm.running[0], opened_backup(hsm, content)
        materials = node.sharing.keys[KMIP_KEY].values()
        assert [(masking_generation(each), opens(backup, each)) for each in materials] == [(0, True), (1, False)]
        record = node.sharing.store.get(FactKind.OBJECT, f"kmip/{later}".encode())
        sealed = SEALED.decode(msgspec.msgpack.decode(record.content, type=ManagedObject).sealed)
        await lose_and_restore(hsm, content)
        request = Decrypt(KMIP_KEY, sealed.data_key, f"keycluster/kmip/1/{later}".encode())
        assert [each.code for each in await hsm.running[0].keys.use([request])] == [HsmCode.CIPHERTEXT_INVALID]


async def test_a_member_that_missed_it_discards_what_the_retired_ca_commanded(tmp_path):
    async with application_cluster(tmp_path, azs="abc") as cluster:
        hsm, web = cluster.hsm, await cluster.user("web")
        key = await web.generate_key(KeyType.P256, Usage.SIGN, Attributes("tls"))
        earlier, thief, absent = await make_key(hsm, EARLIER), hsm.officer, hsm.members[2]
        await hsm.cut(0, 2)
        await hsm.cut(1, 2)
        async with hsm.link(0):
            assert await rotate(hsm, patience_s=1) == ["hsm-c"]
        later = await make_key(hsm, LATER)

        thief.members = (absent,)
        await join_cluster(hsm.config("x", "hsm-x"), thief, environment=hsm.environment)
        for request in (
            SetPassword("kmsuser", "its own password"),
            SetCryptoUser("mallory", PASSWORD, is_new=True),
            DeleteCryptoUser("web", with_objects=True),
            DeleteKey(EARLIER),
        ):
            assert not isinstance(await as_officer(thief, absent, request), HsmRefusal)
        hsm.cuts.clear()
        await hsm.until(lambda: hsm.running[2].sharing.chain.generation == 1)
        await hsm.until_all_serve()
        assert "rotate --resume" in hsm.running[2].members.rotation_trouble()
        assert (await continue_rotation(hsm.officer, environment=hsm.environment)).waiting == {}
        await hsm.until(lambda: LATER in hsm.running[2].sharing.keys)
        await hsm.stop(2)
        await hsm.start(2)
        await hsm.until_all_serve()
        for place, node in hsm.running.items():
            assert list(node.sharing.members()) == ["hsm-a", "hsm-b", "hsm-c"]
            assert node.crypto_users.names() == ["web"]
            assert await decrypts(hsm, EARLIER, earlier, place)
            assert await decrypts(hsm, LATER, later, place)
        returned = cluster.client("web", places=[2])
        await returned.log_in("web", PASSWORD)
        await sign_and_verify(returned, key)
        assert (await as_officer(thief, absent, ReadStatus())).code is HsmCode.NOT_ALLOWED


async def test_a_removed_member_cannot_pass_the_rotation_on(tmp_path):
    """Otherwise it would vouch for what the retired CA has commanded at an absent member."""
    async with hsm_cluster(tmp_path, azs="abcx") as hsm:
        await partition(hsm, [0, 1], [2, 3])
        await rotate(hsm, remove=["hsm-x"], patience_s=1)
        absent, rogue = hsm.running[2], hsm.running[3]
        async with hsm.link(0, identity=rogue.others._identity(), log_in=False) as link:
            told = await link.ask(ReadFacts(link_version=HSM_LINK_VERSION), Facts)
        honest, polls = rogue.members.read_facts, []

        async def passing_on(client, request):
            polls.append(request)
            page = await honest(client, request)
            return msgspec.structs.replace(page, members=told.members, rotations=told.rotations)

        rogue.members.read_facts = passing_on
        await hsm.until(lambda: len(polls) >= 5 or absent.sharing.chain.generation)  # An adoption needs three.
        assert absent.sharing.chain.generation == 0
        await hsm.stop(3)
        hsm.cuts.clear()
        await hsm.until(lambda: absent.sharing.chain.generation == 1)


async def test_only_the_confirmed_certificates_stay_valid(tmp_path, monkeypatch):
    have_approved = OfficerLink.have_approved
    async with kmip_cluster(tmp_path) as cluster:
        owner, stolen = cluster.certify("kmip/db"), cluster.certify("kmip/db/thief")
        uid = await in_thread(pykmip_client.create, owner, cluster.port(0))

        async def record_another(link, request):
            if type(request) is BeginRotation:
                assert await in_thread(pykmip_client.get, stolen, cluster.port(0), uid) == ""
            await have_approved(link, request)

        with monkeypatch.context() as patched:
            patched.setattr(rotation, "CERTIFICATES_MAX", 0)
            with pytest.raises(OfficerFailed, match="at most 0 client certificates valid, not 1"):
                await begin(cluster.hsm)
        monkeypatch.setattr(OfficerLink, "have_approved", record_another)
        await rotate(cluster.hsm)
        assert await in_thread(pykmip_client.get, owner, cluster.port(0), uid) == ""
        assert await in_thread(pykmip_client.get, stolen, cluster.port(0), uid) == "PERMISSION_DENIED"
        assert [each.name for each in await valid_certificates(cluster.hsm.officer, now_s=0)] == ["kmip/db"]


def test_the_largest_rotation_fits_into_a_record():
    der, present = bytes(1_024), tuple(f"{number:064}" for number in range(MEMBERS_MAX))
    largest = Rotation(
        der, der, der, 2**62, present, (bytes(128),) * REGIONS_MAX, 2**37, bytes(CERTIFICATES_MAX * DIGEST_BYTES)
    )
    assert len(msgspec.msgpack.encode(largest)) <= FACT_BYTES_MAX


@pytest.mark.parametrize("keep", [True, False])
@pytest.mark.virtual_time
async def test_keys_that_an_absent_and_a_removed_member_acknowledged_await_the_officer(tmp_path, keep):
    async with application_cluster(tmp_path, azs="abcd") as cluster:
        hsm, web = cluster.hsm, await cluster.user("web", places=[2])
        deleted = await web.generate_key(KeyType.P256, Usage.SIGN, Attributes("deleted"))
        await partition(hsm, [0, 1], [2, 3])
        relabelled = await web.generate_key(KeyType.P256, Usage.SIGN, Attributes("old"))
        async with hsm.link(0):
            await rotate(hsm, remove=["hsm-d"], patience_s=1)
        ciphertext = await make_key(hsm, EARLIER, 2)
        key = await web.generate_key(KeyType.P256, Usage.SIGN, Attributes("tls"))
        await web.set_attributes(relabelled.name, Attributes("new"))
        await web.delete(deleted.name)
        _, under_exposed_material = [await make_key(hsm, LATER, place) for place in (0, 2)]
        hsm.cuts.clear()
        await hsm.until(lambda: hsm.running[2].sharing.chain.generation == 1)
        for place in (3, 2):
            await hsm.stop(place)
        await hsm.start(2)
        returned = hsm.running[2]
        await hsm.until(lambda: returned.others.has_caught_up)
        assert "masking keys" in await returned.members.public_trouble()
        assert (await as_officer(hsm.officer, hsm.members[2], SettleSetAsideKeys(True))).code is HsmCode.NOT_READY
        progress = await continue_rotation(hsm.officer, environment=hsm.environment)
        assert set(progress.set_aside["hsm-c"].set_aside_listed) == {
            f"application object {key.name.hex()}, 'tls' of 'web'",
            f"application object {relabelled.name.hex()}, 'new' of 'web'",
            f"key {EARLIER.hex()}",
            f"key {LATER.hex()}",
            f"undone: the deletion of application object {deleted.name.hex()}",
        }
        await hsm.until(lambda: not returned.others.lacking)
        assert "set aside" in (await hsm.officer.statuses())["hsm-c"].trouble
        assert not (await plan_rotation(hsm.officer, remove=(), now_s=0)).absent
        assert await code_of(decrypts(hsm, EARLIER, ciphertext, 2)) is not None
        with pytest.raises(OfficerFailed, match="set aside"):
            await hsm.officer.remove("hsm-c")

        await settle_set_aside_keys(hsm.officer, "hsm-c", keep=keep)
        assert (returned.sharing.store.set_aside, returned.members.rotation_trouble()) == ({}, "")
        assert (EARLIER in returned.sharing.keys, key.name in await returned.token.application_keys()) == (keep, keep)
        if not keep:
            return
        await hsm.until(lambda: key.name in hsm.running[0].sharing.objects.by_name)
        assert await decrypts(hsm, EARLIER, ciphertext)
        assert await decrypts(hsm, LATER, under_exposed_material)
        elsewhere = cluster.client("web", places=[0])
        await elsewhere.log_in("web", PASSWORD)
        for each in (key, relabelled, deleted):
            await sign_and_verify(elsewhere, each)
        # Even if the exposed material comes first, it only decrypts.
        materials = returned.sharing.keys[LATER]
        returned.sharing.keys[LATER] = dict(sorted(materials.items(), key=lambda item: masking_generation(item[1])))
        _, (use, _) = await returned.keys._prepare(Encrypt(LATER, b"secret", b""))
        assert masking_generation(materials[use.key]) == 1


async def test_a_member_that_missed_it_sets_earlier_keys_aside_and_keeps_no_hidden_credentials(tmp_path):
    async with hsm_cluster(tmp_path, azs="abc") as hsm:
        await hsm.cut(0, 1)
        await hsm.cut(0, 2)
        ciphertext, hidden = await make_key(hsm, EARLIER, 2), hsm.new_client("kmip/thief").certificate
        await as_officer(hsm.officer, hsm.members[2], RecordCertificate(hidden))
        await hsm.stop(1)
        await hsm.stop(2)
        async with hsm.link(0):
            assert await rotate(hsm, remove=["hsm-b"]) == ["hsm-c"]
        hsm.cuts.clear()
        await hsm.start(2)
        await hsm.until_all_serve()
        progress = await continue_rotation(hsm.officer, environment=hsm.environment)
        assert progress.set_aside["hsm-c"].set_aside_listed == (f"key {EARLIER.hex()}",)
        await settle_set_aside_keys(hsm.officer, "hsm-c", keep=True)
        await hsm.until(lambda: EARLIER in hsm.running[0].sharing.keys)
        assert await decrypts(hsm, EARLIER, ciphertext)
        assert await valid_certificates(hsm.officer, now_s=0) == ()


@pytest.mark.parametrize("killed", [0, pytest.param(1, marks=pytest.mark.virtual_time)])
async def test_it_resumes_after_a_member_is_killed_while_another_is_down(tmp_path, killed):
    async with hsm_cluster(tmp_path, azs="abc") as hsm:
        ciphertext = await make_key(hsm, EARLIER)
        await hsm.stop(2)
        await hsm.until(lambda: all("hsm-c" not in node.others.reached for node in hsm.running.values()))
        async with hsm.link(0):
            officer = await begin(hsm)
        await hsm.stop(killed)
        progress = await continue_rotation(officer, environment=hsm.environment)
        assert not progress.is_complete
        assert "unfinished" in (await hsm.officer.statuses())[hsm.members[1 - killed].node].trouble
        assert await decrypts(hsm, EARLIER, ciphertext, 1 - killed)
        await hsm.start(killed)
        await hsm.until_all_serve()
        progress = await continue_rotation(officer, environment=hsm.environment)
        assert (progress.is_complete, list(progress.waiting)) == (True, ["hsm-c"])
        await make_key(hsm, LATER, killed)
        assert [*map(masking_generation, hsm.running[0].sharing.keys[LATER].values())] == [1]
        await renew_member(hsm.configs[2], hsm.officer, environment=hsm.environment)
        await hsm.start(2)
        await hsm.until_all_serve()
        assert (await continue_rotation(officer, environment=hsm.environment)).waiting == {}


async def test_members_of_two_azs_must_not_miss_it(tmp_path):
    async with hsm_cluster(tmp_path, azs="abc") as hsm:
        await hsm.stop(1)
        await hsm.stop(2)
        with pytest.raises(OfficerFailed, match="only the members of one AZ"):
            await begin(hsm)
        assert await rotate(hsm, remove=["hsm-b"]) == ["hsm-c"]
        await hsm.start(1)
        await hsm.until(lambda: hsm.running[1].sharing.materials.is_zeroised)
        assert not await hsm.running[1].token.masking_keys()


@pytest.mark.virtual_time
async def test_it_needs_the_quorum_and_admits_nobody(tmp_path, monkeypatch):
    async with hsm_cluster(tmp_path) as hsm:
        await require_two_of_three(hsm)
        with pytest.raises(ApprovalFailed):
            await begin(hsm)
        honest = rotation._member_records

        def with_transport_key(officer, plan, tenant):
            first, *others = honest(officer, plan, tenant)
            member = msgspec.structs.replace(content_of(first, MemberFact), transport_key=b"its own")
            return tenant.signer.say(first.kind, first.name, member, version=first.version), *others

        for forge in (with_transport_key, lambda *arguments: honest(*arguments)[:1]):
            with monkeypatch.context() as patched:
                patched.setattr(rotation, "_member_records", forge)
                with pytest.raises(HsmRefusal, match="members have changed"):
                    await begin(hsm, officer=officer_with(hsm, "alice", "bob"))
        asked = []
        assert await rotate(hsm, officer=officer_with(hsm, "alice", "bob", asked=asked)) == []
        [request] = asked
        assert "give new masking keys to hsm-a (key " in request.challenges[0].command
        with pytest.raises(ApprovalFailed):
            await send(hsm.officer, SetPassword("kmsuser", "its own password"))


async def test_restoring_an_earlier_backup_keeps_the_rotation(tmp_path):
    async with hsm_cluster(tmp_path) as hsm:
        ciphertext, thief = await make_key(hsm, EARLIER), hsm.officer
        await set_recovery_key(hsm.officer, hsm)
        earlier = (await fetch_backup(hsm.officer)).content
        async with hsm.link(0):
            await rotate(hsm)
            await rotate(hsm)
        later = (await fetch_backup(hsm.officer)).content
        assert opened_backup(hsm, later).secrets.tenant == replace(hsm.tenant, is_rotating=False)
        await lose_and_restore(hsm, earlier, tenant=hsm.tenant)
        await hsm.add("d")
        await hsm.until_all_serve()
        assert await decrypts(hsm, EARLIER, ciphertext, 1)
        await make_key(hsm, LATER)
        [record] = hsm.running[0].sharing.keys[LATER].values()
        assert not opens(opened_backup(hsm, earlier), record)
        assert (await as_officer(thief, hsm.members[0], ReadStatus())).code is HsmCode.NOT_ALLOWED
        with pytest.raises(HsmRefusal, match="no recovery key"):
            await fetch_backup(hsm.officer)
        await lose_and_restore(hsm, later, "again")
        assert await decrypts(hsm, EARLIER, ciphertext)


async def test_only_members_read_wrapped_keys_and_each_read_is_logged(tmp_path):
    async with kmip_cluster(tmp_path) as cluster:
        hsm = cluster.hsm
        await make_key(hsm, EARLIER)
        await in_thread(pykmip_client.create, cluster.certify("kmip/db"), cluster.port(0))
        stored = [record for _, record in hsm.running[0].sharing.store.after(0) if has_key(record)]
        shown = [each for each in (await as_officer(hsm.officer, hsm.members[0], ReadFacts())).facts if has_key(each)]
        assert [each.name for each in shown] == [each.name for each in stored]
        assert [each.content and content_of(each, KeyFact).wrapped for each in shown] == [b""] * 3
        await hsm.add("c")
        await hsm.until_all_serve()
        reads = [entry for entry in await cluster.log(0) if (entry.operation, entry.client) == ("ReadFacts", "hsm-c")]
        assert [entry.subject for entry in reads] == ["3 records with wrapped keys"]
