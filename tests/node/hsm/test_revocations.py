"""Revocations and deletions across partitions: when they succeed, where they take effect, and that they stay."""

from contextlib import suppress
from dataclasses import replace
from itertools import product
from types import SimpleNamespace

import msgspec
import pytest
import trio

from keycluster.client.hsm.client import HsmUnavailable
from keycluster.cluster.wire.approvals import Quorum
from keycluster.cluster.wire.hsm import ChangePassword, DeleteKey, HsmCode, HsmRefusal, KeyMade, LogIn, MakeKey, Spread
from keycluster.cluster.wire.hsm_applications import (
    Attributes,
    CopyKey,
    Creation,
    DeleteCryptoUser,
    DeleteObject,
    SetCryptoUser,
)
from keycluster.cluster.wire.hsm_attributes import Extra
from keycluster.cluster.wire.hsm_custody import RECORD_NAME
from keycluster.cluster.wire.hsm_facts import OFFICER, FactKind
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Usage
from keycluster.cluster.wire.hsm_officer import DeleteUser, RelayAccessRecords, RevokeCertificate, SetPassword
from keycluster.cluster.wire.pkcs11 import CKA
from keycluster.node.hsm.applications.keys import ApplicationKeys
from keycluster.node.hsm.custody.quorum_record import stored_quorum
from keycluster.node.hsm.kmip.spec import KeyPairAlgorithm, Operation, ResultReason, RevocationReason, State, Tag
from keycluster.node.hsm.kmip.ttlv import enumeration, integer, structure, text
from keycluster.node.hsm.state.certificates import ClientCertificate, is_revoked
from keycluster.node.hsm.state.objects import Account
from keycluster.node.hsm.users import FAILURES_MAX
from keycluster.officer import Outcome
from tests.support.node.hsm.applications import PASSWORD, application_cluster, code_of, sign_and_verify
from tests.support.node.hsm.cluster_in_process import hsm_cluster
from tests.support.node.hsm.custody import officer_with, require_two_of_three, send
from tests.support.node.hsm.kmip.kmip_cluster import attribute, call, create, kmip_cluster, named
from tests.support.node.hsm.kmip.token_keys import signing_cluster

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_polls")]

THREE = ("a", "b", "c")
KEY = bytes(range(16))
CESSATION = structure(
    Tag.REVOCATION_REASON, enumeration(Tag.REVOCATION_REASON_CODE, RevocationReason.CESSATION_OF_OPERATION)
)
COMPROMISE = structure(Tag.REVOCATION_REASON, enumeration(Tag.REVOCATION_REASON_CODE, RevocationReason.KEY_COMPROMISE))
PROTECTED = Attributes(extra=msgspec.msgpack.encode(Extra({int(CKA.DESTROYABLE): False})))


async def isolate(hsm, place):
    for other in hsm.running.keys() - {place}:
        await hsm.cut(place, other)


async def heal(hsm):
    hsm.cuts.clear()
    await hsm.until_all_serve()


async def split_in_pairs(hsm):
    for one, other in product((0, 1), (2, 3)):
        await hsm.cut(one, other)


async def logged_in(cluster, user, place, **how):
    client = cluster.client(user, places=[place], **how)
    await client.log_in(user, PASSWORD)
    return client


async def new_key(client):
    return await client.generate_key(KeyType.P256, Usage.SIGN, Attributes())


def during_next_verification(users, update):
    """Runs `update` after the next login has read its user, and before it has verified the password."""
    passwords = users._passwords

    async def is_right(*arguments):
        del passwords.is_right
        await update()
        return await passwords.is_right(*arguments)

    passwords.is_right = is_right


async def guess(client, user, count):
    for number in range(count):
        assert await code_of(client.log_in(user, f"wrong password {number}")) is HsmCode.WRONG_PASSWORD


async def new_token_key(node):
    algorithm = attribute("Cryptographic Algorithm", enumeration(0, KeyPairAlgorithm.EC))
    template = structure(Tag.COMMON_TEMPLATE_ATTRIBUTE, algorithm, attribute("Cryptographic Length", integer(0, 256)))
    return named((await call(node, Operation.CREATE_KEY_PAIR, [template])).payload[0].value)


async def state_of(node, key):
    attributes = await call(node, Operation.GET_ATTRIBUTES, [key, text(Tag.ATTRIBUTE_NAME, "State")])
    return attributes.payload[-1].value[-1].value


@pytest.mark.parametrize("password", [PASSWORD, "the fifth guess"], ids=["right", "wrong"])
@pytest.mark.parametrize("update", ["deletion", "reset", "change"])
@pytest.mark.virtual_time
async def test_a_login_neither_undoes_nor_ignores_an_update_that_arrives_meanwhile(tmp_path, update, password):
    async with application_cluster(tmp_path) as cluster:
        a, b = (node.crypto_users for node in cluster.hsm.running.values())
        web, late, updated = await cluster.user("web", places=[0]), cluster.client("web", places=[1]), []
        await guess(late, "web", 4)

        async def apply():
            await {
                "deletion": lambda: cluster.as_officer(DeleteCryptoUser("web")),
                "reset": lambda: cluster.as_officer(SetCryptoUser("web", "a new password", is_new=False)),
                "change": lambda: web.change_password("a new password"),
            }[update]()
            updated.append(a.find("web"))

        during_next_verification(b, apply)
        code = await code_of(late.log_in("web", password))
        assert [a.find("web"), b.find("web")] == updated * 2
        assert code is (HsmCode.USER_NOT_FOUND if update == "deletion" else HsmCode.WRONG_PASSWORD)


@pytest.mark.virtual_time
async def test_a_lockout_does_not_bring_back_a_service_user_that_is_deleted_meanwhile(tmp_path):
    async with hsm_cluster(tmp_path) as hsm:
        await hsm.officer.update(SetPassword("region", PASSWORD))
        users = hsm.running[1].users
        for number in range(5):
            if number == 4:
                during_next_verification(users, lambda: hsm.running[0].users.delete("region"))
            await code_of(users._authenticate(LogIn("region", f"wrong password {number}")))
        assert not any(node.users.find("region") for node in hsm.running.values())


@pytest.mark.parametrize("update", ["deletion", "reset", "change"])
@pytest.mark.virtual_time
async def test_a_lockout_at_a_cut_off_member_does_not_outrank_an_update(tmp_path, update):
    async with application_cluster(tmp_path, azs=THREE) as cluster:
        hsm = cluster.hsm
        for node in hsm.running.values():  # All updates fall within one second, so the time can't order them.
            node.crypto_users._clock = SimpleNamespace(wall=lambda: 10**18)
        web = await cluster.user("web", places=[0])
        await isolate(hsm, 2)
        await {
            "deletion": lambda: cluster.as_officer(DeleteCryptoUser("web")),
            "reset": lambda: cluster.as_officer(SetCryptoUser("web", "a new password", is_new=False)),
            "change": lambda: web.change_password("a new password"),
        }[update]()
        updated, cut_off = hsm.running[0].crypto_users.find("web"), hsm.running[2].crypto_users
        for number in range(5):
            await code_of(cut_off._authenticate(LogIn("web", f"wrong password {number}")))
        assert cut_off.find("web").is_locked
        await heal(hsm)
        await hsm.until(lambda: len({node.crypto_users.find("web") for node in hsm.running.values()}) == 1)
        assert cut_off.find("web") == updated


@pytest.mark.virtual_time
async def test_kmip_destroys_a_token_key_wholly_at_a_cut_off_member_and_succeeds_once_that_is_durable(tmp_path):
    async with signing_cluster(tmp_path, azs=THREE) as (cluster, _):
        hsm, node = cluster.hsm, cluster.hsm.running[2]
        key = await new_token_key(node)
        await isolate(hsm, 2)
        for _ in range(2):
            assert (await call(node, Operation.DESTROY, [key])).refusal.reason is ResultReason.GENERAL_FAILURE
            assert await state_of(node, key) == State.DESTROYED
        await heal(hsm)
        await hsm.until(lambda: len(node.others.reached) == 2)
        assert (await call(node, Operation.DESTROY, [key])).refusal is None
        for each in hsm.running.values():
            assert await state_of(each, key) == State.DESTROYED
            assert not await each.token.application_keys()


@pytest.mark.parametrize("event", ["activation", "destruction", "cancellation"])
@pytest.mark.virtual_time
async def test_kmip_completes_a_destruction_once_the_token_key_is_deleted(tmp_path, monkeypatch, event):
    async with signing_cluster(tmp_path) as (cluster, _):
        a, b = cluster.hsm.running.values()
        key, delete = await new_token_key(a), ApplicationKeys.delete

        async def delete_and_interfere(*arguments):
            monkeypatch.setattr(ApplicationKeys, "delete", delete)
            spread = await delete(*arguments)
            if event == "cancellation":
                request.cancel()
            else:
                operation = Operation.ACTIVATE if event == "activation" else Operation.DESTROY
                assert (await call(b, operation, [key])).refusal is None
            return spread

        monkeypatch.setattr(ApplicationKeys, "delete", delete_and_interfere)
        with trio.CancelScope() as request:
            assert (await call(a, Operation.DESTROY, [key])).refusal is None
        assert [await state_of(node, key) for node in (a, b)] == [State.DESTROYED] * 2


@pytest.mark.virtual_time
async def test_a_crypto_users_revocations_take_effect_but_fail_until_two_azs_have_them(tmp_path):
    async with application_cluster(tmp_path) as cluster:
        alice, bob = await cluster.user("alice"), await cluster.user("bob")
        shared, deleted = await new_key(alice), await new_key(alice)
        await alice.share(shared.name, "bob")
        await cluster.hsm.stop(1)
        assert await alice.share(shared.name, "bob") == Spread(("hsm-b",))
        revocations = (
            lambda: alice.share(shared.name, "bob", is_shared=False),
            lambda: alice.delete(deleted.name),
        )
        for revoke in revocations:
            assert await code_of(revoke()) is HsmCode.TOO_FEW_COPIES
        assert await code_of(sign_and_verify(bob, shared)) is HsmCode.KEY_NOT_FOUND
        assert await code_of(sign_and_verify(alice, deleted)) is HsmCode.KEY_NOT_FOUND

        await cluster.hsm.start(1)
        await cluster.hsm.until_all_serve()
        await cluster.hsm.stop(0)
        await sign_and_verify(alice, shared)
        await cluster.hsm.officer.remove("hsm-a")
        for revoke in revocations:
            assert await revoke() == Spread()


@pytest.mark.parametrize("member", ["cut off", "lagging", "current"])
@pytest.mark.virtual_time
async def test_a_session_from_before_a_password_change_cannot_bring_the_old_password_back(
    tmp_path, monkeypatch, member
):
    async with application_cluster(tmp_path, azs=THREE) as cluster:
        hsm = cluster.hsm
        alice, old_session = await cluster.user("alice", places=[0]), await logged_in(cluster, "alice", 2)
        if member == "cut off":
            await isolate(hsm, 2)
        elif member == "lagging":  # hsm-c misses the push from hsm-a, and doesn't poll hsm-b in time.
            await hsm.cut(0, 2)
            monkeypatch.setattr("keycluster.node.hsm.state.peer_connections.ASK_AGAIN_S", 60)
            await hsm.until(lambda: hsm.running[2].others.unpolled_s("hsm-b") > 0.5)
        await alice.change_password("a new password")
        changed = hsm.running[0].crypto_users.find("alice")
        assert await code_of(old_session.change_password(PASSWORD)) is HsmCode.WRONG_PASSWORD
        await heal(hsm)
        await hsm.until(lambda: all(node.crypto_users.find("alice") == changed for node in hsm.running.values()))
        for password in ("a third password", "a fourth password"):
            await alice.change_password(password)


@pytest.mark.parametrize("azs", ["ab", "abcd"])
@pytest.mark.virtual_time
async def test_a_password_stays_unchanged_at_a_member_that_may_have_missed_a_change(tmp_path, azs):
    async with application_cluster(tmp_path, azs=tuple(azs)) as cluster:
        hsm = cluster.hsm
        await cluster.user("alice")
        alice, before = await logged_in(cluster, "alice", 0, timeout_s=0), hsm.running[0].crypto_users.find("alice")
        await (hsm.cut(0, 1) if azs == "ab" else split_in_pairs(hsm))
        with pytest.raises(HsmUnavailable, match="the password wasn't changed"):
            await alice.change_password("a new password")
        assert all(node.crypto_users.find("alice") == before for node in hsm.running.values())


@pytest.mark.virtual_time
async def test_a_key_is_not_copied_at_members_that_missed_its_deletion(tmp_path):
    async with application_cluster(tmp_path, azs=("a", "b", "c", "d")) as cluster:
        web = await cluster.user("web", places=[0])
        copyable = Attributes(extra=msgspec.msgpack.encode(Extra({int(CKA.COPYABLE): True})))
        key = await web.generate_key(KeyType.P256, Usage.SIGN, copyable)
        await split_in_pairs(cluster.hsm)
        await web.delete(key.name)
        request = CopyKey(Creation(bytes(16), ()), key.name, Usage.SIGN, Attributes())
        with pytest.raises(HsmRefusal, match="wasn't copied"):
            await cluster.hsm.running[2].application_keys.copy(Account("web", 1), request)


@pytest.mark.parametrize("obstacle", ["disconnection", "failed write"])
@pytest.mark.virtual_time
async def test_guesses_are_limited_even_if_the_lockout_meets_an_obstacle(tmp_path, monkeypatch, obstacle):
    async with application_cluster(tmp_path) as cluster:
        web, users = await cluster.user("web", places=[0]), cluster.hsm.running[0].crypto_users

        async def refuse(*_arguments, **_named):
            raise HsmRefusal(HsmCode.NOT_READY, "the HSM node's disk is full")

        with monkeypatch.context() as patch:
            if obstacle == "failed write":
                patch.setattr(users, "_change", refuse)
            for number in range(FAILURES_MAX):
                with trio.move_on_after(0 if obstacle == "disconnection" else 20), suppress(HsmRefusal):
                    await users._authenticate(LogIn("web", f"wrong password {number}"))
        assert await code_of(web.log_in("web", PASSWORD)) is HsmCode.USER_LOCKED


@pytest.mark.virtual_time
async def test_a_revocation_fails_over_from_a_member_that_is_cut_off(tmp_path):
    async with application_cluster(tmp_path, azs=THREE) as cluster:
        alice = await cluster.user("alice", places=[0])
        key = await new_key(alice)
        await isolate(cluster.hsm, 0)
        assert await alice.delete(key.name) == Spread(("hsm-a",))
        assert not any(node.sharing.objects.by_name for node in cluster.hsm.running.values())


@pytest.mark.virtual_time
async def test_a_regions_deletion_needs_two_azs_but_its_password_change_does_not(tmp_path):
    async with hsm_cluster(tmp_path) as hsm, hsm.link(0) as region:
        await region.ask(MakeKey(KEY), KeyMade)
        await hsm.cut(0, 1)
        assert await code_of(region.ask(DeleteKey(KEY), Spread)) is HsmCode.TOO_FEW_COPIES
        assert KEY not in hsm.running[0].sharing.keys
        assert await region.ask(ChangePassword("a new password"), Spread) == Spread(("hsm-b",))
        await heal(hsm)
        assert await region.ask(DeleteKey(KEY), Spread) == Spread()


@pytest.mark.virtual_time
async def test_kmip_says_revoked_or_destroyed_only_once_that_is_durable(tmp_path):
    async with kmip_cluster(tmp_path, azs=("a", "a2", "b")) as cluster:
        hsm, node = cluster.hsm, cluster.hsm.running[0]
        revoked, destroyed = [named((await call(node, *create())).payload[-1].value) for _ in range(2)]
        await call(node, Operation.ACTIVATE, [revoked])
        requests = (Operation.REVOKE, [revoked, CESSATION]), (Operation.DESTROY, [destroyed])

        async def reasons(at):
            refusals = [(await call(at, *request)).refusal for request in requests]
            return [refusal and refusal.reason for refusal in refusals]

        await hsm.stop(2)
        for at in (node, node, hsm.running[1]):
            assert await reasons(at) == [ResultReason.GENERAL_FAILURE] * 2
        assert (await call(node, Operation.GET, [destroyed])).refusal.reason is ResultReason.ITEM_NOT_FOUND
        await hsm.officer.remove("hsm-b")
        assert await reasons(node) == [None, None]
        assert await reasons(node) == [ResultReason.ILLEGAL_OPERATION, ResultReason.PERMISSION_DENIED]


@pytest.mark.virtual_time
async def test_a_kmip_compromise_outlasts_a_deactivation_at_a_member_that_missed_it(tmp_path):
    async with kmip_cluster(tmp_path, azs=THREE) as cluster:
        hsm, (a, _, c) = cluster.hsm, cluster.hsm.running.values()
        uid = (await call(a, *create())).payload[-1].value
        key, name = named(uid), b"kmip/" + uid.encode()
        await call(a, Operation.ACTIVATE, [key])
        await isolate(hsm, 2)
        assert (await call(a, Operation.REVOKE, [key, COMPROMISE])).refusal is None
        assert (await call(c, Operation.REVOKE, [key, CESSATION])).refusal is not None
        await heal(hsm)
        await hsm.until(lambda: len({n.sharing.store.get(FactKind.OBJECT, name) for n in hsm.running.values()}) == 1)
        attributes = await call(c, Operation.GET_ATTRIBUTES, [key, text(Tag.ATTRIBUTE_NAME, "State")])
        assert attributes.payload[-1].value[-1].value == State.COMPROMISED
        version = a.sharing.store.get(FactKind.OBJECT, name).version
        await call(a, Operation.REVOKE, [key, COMPROMISE])  # Repetitions must not add up to a destruction.
        assert a.sharing.store.get(FactKind.OBJECT, name).version - version <= 1 << 24


@pytest.mark.parametrize("revocation", ["user", "credentials", "key", "share"])
@pytest.mark.virtual_time
async def test_a_client_does_not_pass_over_a_member_that_knows_of_a_revocation(tmp_path, revocation):
    async with application_cluster(tmp_path, azs=THREE) as cluster:
        alice, bob = await cluster.user("alice", places=[0]), await cluster.user("bob", places=[0])
        key = await new_key(alice)
        await alice.share(key.name, "bob")
        await isolate(cluster.hsm, 2)
        serial = ClientCertificate.read(cluster.identity("bob").certificate).serial
        await {
            "user": lambda: cluster.as_officer(DeleteCryptoUser("bob")),
            "credentials": lambda: cluster.as_officer(RevokeCertificate(serial)),
            "key": lambda: alice.delete(key.name),
            "share": lambda: alice.share(key.name, "bob", is_shared=False),
        }[revocation]()
        await sign_and_verify(await logged_in(cluster, "bob", 2), key)
        assert await code_of(sign_and_verify(bob, key)) is not None


@pytest.mark.virtual_time
async def test_a_client_passes_over_a_member_that_has_not_heard_of_its_user_or_key(tmp_path):
    async with application_cluster(tmp_path, azs=THREE) as cluster:
        alice = await cluster.user("alice", places=[0])
        await cluster.user("bob")
        await cluster.as_officer(DeleteCryptoUser("bob"))
        await isolate(cluster.hsm, 2)
        key = await new_key(alice)
        await sign_and_verify(await logged_in(cluster, "alice", 2), key)
        await cluster.user("bob", generation=2)
        bob = cluster.client("bob", generation=2)
        bob.blocking._members.prefer(bob.blocking.credentials.members[2])
        await bob.log_in("bob", PASSWORD)


@pytest.mark.parametrize("has_quorum", [False, True])
@pytest.mark.virtual_time
async def test_the_officer_gives_members_that_are_cut_off_from_each_other_the_same_records(tmp_path, has_quorum):
    async with application_cluster(tmp_path, azs=THREE) as cluster:
        hsm, asked = cluster.hsm, []
        await new_key(await cluster.user("web"))
        if has_quorum:
            await require_two_of_three(hsm)
        for place in (0, 1):
            await isolate(hsm, place)
        officer = officer_with(hsm, "alice", "bob", asked=asked)
        requests = [DeleteCryptoUser("web", True), SetCryptoUser("db", PASSWORD, True), DeleteUser("kmip/db")]
        for request in requests:
            assert await officer.update(request) == Outcome()
        assert len(asked) == has_quorum * len(requests)
        for kind in (FactKind.CRYPTO_USER, FactKind.OBJECT_DELETED, FactKind.USER, FactKind.REVOCATION):
            [records] = {frozenset(node.sharing.store.of(kind)) for node in hsm.running.values()}
            assert records
        for node in hsm.running.values():
            assert not await node.token.application_keys()


@pytest.mark.virtual_time
async def test_the_officer_can_revoke_what_only_another_partition_knows(tmp_path):
    async with application_cluster(tmp_path) as cluster:
        await cluster.hsm.cut(0, 1)
        await cluster.as_officer(SetCryptoUser("web", PASSWORD, is_new=True), 1)
        assert await cluster.hsm.officer.update(DeleteCryptoUser("web")) == Outcome()
        assert not any(node.crypto_users.names() for node in cluster.hsm.running.values())


@pytest.mark.virtual_time
async def test_the_officer_deletes_keys_that_were_created_on_either_side_of_a_partition(tmp_path):
    async with application_cluster(tmp_path, azs=("a", "b", "c", "d")) as cluster:
        hsm, asked = cluster.hsm, []
        await cluster.user("web")
        await require_two_of_three(hsm)
        await split_in_pairs(hsm)
        left, right = [await logged_in(cluster, "web", place) for place in (0, 2)]
        keys = [await new_key(client) for client in (left, right, right)]
        officer = officer_with(hsm, "alice", "bob", asked=asked)
        assert await officer.update(DeleteObject(keys[1].name)) == Outcome()
        assert await officer.update(DeleteCryptoUser("web", with_objects=True)) == Outcome()
        assert len(asked) == 2
        for node in hsm.running.values():
            assert not await node.token.application_keys()


@pytest.mark.virtual_time
async def test_a_deletion_that_one_side_of_a_partition_refuses_changes_nothing(tmp_path):
    async with application_cluster(tmp_path, azs=("a", "b", "c", "d")) as cluster:
        hsm = cluster.hsm
        older = await new_key(await cluster.user("db"))
        await cluster.user("web")
        await split_in_pairs(hsm)
        await (await logged_in(cluster, "web", 2)).generate_key(KeyType.P256, Usage.SIGN, PROTECTED)
        # A restriction that the partition has interrupted is in force on one side only.
        state = hsm.running[2].sharing
        await state.say(FactKind.OBJECT_ATTRIBUTES, older.name, msgspec.msgpack.encode(PROTECTED))
        for request, reason in (
            (DeleteCryptoUser("web", with_objects=True), "CKA_DESTROYABLE"),
            (DeleteCryptoUser("web", force=True), "still owns"),
            (DeleteObject(older.name), "CKA_DESTROYABLE"),
        ):
            with pytest.raises(HsmRefusal, match=reason):
                await hsm.officer.update(request)
        for node in hsm.running.values():
            assert node.crypto_users.names() == ["db", "web"]
            assert older.name in node.sharing.objects.by_name
        for request in (DeleteCryptoUser("web", with_objects=True, force=True), DeleteObject(older.name, force=True)):
            assert await hsm.officer.update(request) == Outcome()
        assert not any(node.sharing.objects.by_name for node in hsm.running.values())


@pytest.mark.virtual_time
async def test_the_officer_is_told_why_the_second_side_of_a_partition_refused(tmp_path):
    async with application_cluster(tmp_path) as cluster:
        hsm = cluster.hsm
        await cluster.user("web")
        await hsm.cut(0, 1)

        async def refuse(_name, **_options):
            raise HsmRefusal(HsmCode.NOT_READY, "the disk is full")

        hsm.running[1].crypto_users.delete = refuse
        outcome = await hsm.officer.update(DeleteCryptoUser("web", with_objects=True))
        assert (outcome.missing, outcome.refusals) == (("hsm-b",), {"hsm-b": "the disk is full"})


@pytest.mark.virtual_time
async def test_the_officers_deletion_at_a_waiting_survivor_is_durable_once_the_lost_member_is_removed(tmp_path):
    async with application_cluster(tmp_path) as cluster:
        hsm = cluster.hsm
        await cluster.user("web")
        for place in (1, 0):
            await hsm.stop(place)
        await hsm.start(0)
        officer = hsm.officer
        for _ in range(2):
            assert await officer.update(DeleteCryptoUser("web")) == Outcome(("hsm-b",), is_durable=False)
        await officer.remove("hsm-b")
        assert await officer.update(DeleteCryptoUser("web")) == Outcome()


@pytest.mark.virtual_time
async def test_the_officer_can_relay_only_what_a_current_member_has_signed(tmp_path):
    async with hsm_cluster(tmp_path, azs=THREE) as hsm:
        removed, current = hsm.running[2].sharing, hsm.running[1].sharing
        await hsm.officer.remove("hsm-c")
        await hsm.stop(2)
        del hsm.members[2]
        await require_two_of_three(hsm)
        off = FactKind.QUORUM, RECORD_NAME, Quorum()
        records = (
            removed.sign(*off, version=2**62),
            msgspec.structs.replace(removed.sign(*off, version=2**62), origin="hsm-b"),
            hsm.tenant.signer.say(FactKind.KEY_DELETED, KEY),
            current.sign(FactKind.OBJECT, b"kmip/object"),
        )
        assert len((await send(hsm.officer, RelayAccessRecords(records))).refused) == len(records)
        assert all(stored_quorum(node.sharing.store.get).threshold == 2 for node in hsm.running.values())


@pytest.mark.virtual_time
async def test_a_reset_at_a_member_that_missed_an_earlier_reset_revokes_the_sessions_in_between(tmp_path):
    async with application_cluster(tmp_path, azs=THREE) as cluster:
        await cluster.user("web")
        await isolate(cluster.hsm, 2)
        await cluster.as_officer(SetCryptoUser("web", PASSWORD, is_new=False))
        web = await logged_in(cluster, "web", 0)
        await cluster.as_officer(SetCryptoUser("web", "a new password", is_new=False), 2)
        await heal(cluster.hsm)
        assert await code_of(new_key(web)) in (HsmCode.SESSION_REVOKED, HsmCode.USER_LOCKED)


@pytest.mark.virtual_time
async def test_blocking_a_kmip_client_revokes_a_certificate_that_a_fast_clock_issued_offline(tmp_path):
    async with hsm_cluster(tmp_path) as hsm:
        hsm.clock_errors_s[OFFICER] = 7_200
        certificate = ClientCertificate.read(hsm.new_client("kmip/nas").certificate)
        await hsm.officer.update(DeleteUser("kmip/nas"))
        assert all(is_revoked(certificate, node.sharing.store.get) for node in hsm.running.values())


@pytest.mark.virtual_time
async def test_a_later_reset_at_a_member_that_missed_the_deletion_does_not_bring_the_user_back(tmp_path):
    async with application_cluster(tmp_path, azs=THREE) as cluster:
        await cluster.user("web")
        await isolate(cluster.hsm, 2)
        await cluster.as_officer(DeleteCryptoUser("web"))
        for _ in range(3):
            await cluster.as_officer(SetCryptoUser("web", PASSWORD, is_new=False), 2)
        await heal(cluster.hsm)
        assert not any(node.crypto_users.names() for node in cluster.hsm.running.values())
        await cluster.user("web", generation=2)


@pytest.mark.virtual_time
async def test_a_member_stops_serving_while_it_is_cut_off_for_longer_than_its_limit(tmp_path):
    async with application_cluster(tmp_path, azs=THREE) as cluster:
        hsm = cluster.hsm
        key = await new_key(await cluster.user("web"))
        await hsm.stop(2)
        hsm.configs[2] = replace(hsm.configs[2], cut_off_seconds=1)
        await hsm.start(2)
        await hsm.until_all_serve()
        limited, pinned = hsm.running[2], cluster.client("web", places=[2], timeout_s=0)
        pinned.blocking._discover = lambda *_: None
        await hsm.cut(2, 0)
        await hsm.until(lambda: limited.others.unpolled_s("hsm-a") > 1 and not limited.members.trouble())
        await pinned.log_in("web", PASSWORD)

        await hsm.cut(2, 1)
        await hsm.stop(1)
        await hsm.until(lambda: "cut off" in limited.members.trouble())
        with pytest.raises(HsmUnavailable, match="cut off"):
            await sign_and_verify(pinned, key)
        assert "cut off" in (await limited.members.health()).trouble
        await sign_and_verify(await logged_in(cluster, "web", 0), key)  # By default the last member serves.
        assert await cluster.as_officer(SetCryptoUser("web", PASSWORD, is_new=False), 2)

        await heal(hsm)
        await hsm.until(lambda: not limited.members.trouble())
        await sign_and_verify(pinned, key)


@pytest.mark.virtual_time
async def test_the_members_of_one_az_stop_serving_although_they_hear_each_other(tmp_path):
    """The officer may have removed both, after which hsm-b acknowledges revocations alone."""
    async with hsm_cluster(tmp_path, azs=()) as hsm:
        for name in ("a", "a2", "b"):
            await hsm.add(name[0], name=f"hsm-{name}", cut_off_seconds=1)
        await hsm.until_all_serve()
        await isolate(hsm, 2)
        await hsm.until(lambda: hsm.running[0].others.unpolled_s("hsm-b") > 1)
        assert "cut off" in hsm.running[0].members.trouble()
        await hsm.officer.remove("hsm-b", force=True)
        await hsm.until(lambda: not hsm.running[0].members.trouble())


async def test_members_accept_only_the_recorded_certificate(tmp_path):
    async with application_cluster(tmp_path) as cluster:
        hsm = cluster.hsm
        await cluster.user("web")
        recorded = ClientCertificate.read(cluster.identity("web").certificate)
        unrecorded = hsm.new_client(recorded.name)
        cluster._identities["web", 1] = unrecorded
        assert await code_of(logged_in(cluster, "web", 0)) is HsmCode.USER_NOT_FOUND
        # Another certificate's record under this serial number doesn't count.
        name = ClientCertificate.read(unrecorded.certificate).record_name
        await hsm.running[0].sharing.say(FactKind.OBJECT, name, recorded.der)
        assert await code_of(logged_in(cluster, "web", 0)) is HsmCode.USER_NOT_FOUND


@pytest.mark.virtual_time
async def test_a_command_that_names_a_user_or_key_of_the_other_kind_changes_nothing(tmp_path):
    async with application_cluster(tmp_path) as cluster:
        key = await new_key(await cluster.user("web"))
        await cluster.as_officer(SetPassword("region", PASSWORD))
        async with cluster.hsm.link(0) as region:
            await region.ask(MakeKey(KEY), KeyMade)
        store = cluster.hsm.running[0].sharing.store
        before = store.last_place
        for request in (
            SetPassword("web", PASSWORD),
            DeleteUser("web"),
            SetCryptoUser("region", PASSWORD, is_new=True),
            SetCryptoUser("region", PASSWORD, is_new=False),
            DeleteCryptoUser("region"),
            DeleteKey(key.name),
            DeleteObject(KEY),
        ):
            assert await code_of(cluster.as_officer(request)) is HsmCode.INVALID, request
        assert store.last_place == before
