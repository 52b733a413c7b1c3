"""Members enforce CKA_DESTROYABLE, CKA_MODIFIABLE, CKA_COPYABLE and CKA_PRIVATE against a client that ignores them."""

from contextlib import suppress
from pathlib import Path

import pytest
import trio
from msgspec import msgpack

from keycluster.cluster.wire.hsm import HsmCode, HsmRefusal
from keycluster.cluster.wire.hsm_applications import (
    Attempt,
    Attributes,
    Creation,
    DeleteCryptoUser,
    DeleteObject,
    GenerateKey,
)
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Usage
from keycluster.cluster.wire.pkcs11 import CKA
from keycluster.node.hsm.applications.restrictions import check_update
from keycluster.node.hsm.state.objects import Account
from tests.support.node.hsm.applications import PASSWORD, application_cluster, code_of, sign_and_verify

ALICE = Account("alice", 1)


def attributes(label="ca", *, public=(), session=False, **own):
    """Encodes PKCS #11 attributes as the library of release 0.3.0 does."""

    def numbered(values):
        return None if values is None else {int(CKA[name]): value for name, value in dict(values).items()}

    extra = {"attributes": numbered(own), "public_key": numbered(public), "is_session_key": session}
    return Attributes(label, b"\1", msgpack.encode(extra))


PROTECTED = attributes(DESTROYABLE=False)
FIXED_PUBLIC = {"MODIFIABLE": False}


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        (PROTECTED, attributes("renamed", DESTROYABLE=False), ""),
        (attributes(), PROTECTED, ""),
        (PROTECTED, attributes(DESTROYABLE=True), "DESTROYABLE must stay false"),
        (PROTECTED, attributes(DESTROYABLE=0), "DESTROYABLE must stay false"),
        (PROTECTED, Attributes("ca", b"\1", b"\xc1"), "DESTROYABLE must stay false"),
        (PROTECTED, attributes(DESTROYABLE=False, session=True), "can't become a session object"),
        (attributes(PRIVATE=True), attributes(), "PRIVATE must stay true"),
        (attributes(COPYABLE=False), attributes(), "COPYABLE must stay false"),
        (attributes(MODIFIABLE=False), attributes(), "MODIFIABLE must stay false"),
        (attributes(MODIFIABLE=False), attributes("renamed", MODIFIABLE=False), "has CKA_MODIFIABLE false"),
        (attributes(MODIFIABLE=False), attributes(MODIFIABLE=False, SUBJECT=b"x"), "has CKA_MODIFIABLE false"),
        (attributes(MODIFIABLE=False), attributes(MODIFIABLE=False, public=None), ""),
        (attributes(MODIFIABLE=False, session=True), attributes("kept", MODIFIABLE=False), ""),
        (attributes(COPYABLE=False, session=True), attributes(COPYABLE=False), "has CKA_COPYABLE false"),
        (attributes(public={"DESTROYABLE": False}), attributes(public=None), "public key has CKA_DESTROYABLE"),
        (attributes(public={"DESTROYABLE": False}), attributes(), "DESTROYABLE must stay false"),
        (attributes(public=FIXED_PUBLIC), attributes("renamed", public=FIXED_PUBLIC), "public key has CKA_MODIFIABLE"),
        (attributes(public=FIXED_PUBLIC), attributes(public=FIXED_PUBLIC, SUBJECT=b"x"), ""),
    ],
)
def test_an_update_gives_up_no_restriction(old: Attributes, new: Attributes, error: str) -> None:
    if error:
        with pytest.raises(HsmRefusal, match=error):
            check_update(old, new)
    else:
        check_update(old, new)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_only_the_officer_deletes_an_undestroyable_key_and_only_by_force(tmp_path: Path) -> None:
    async with application_cluster(tmp_path) as cluster:
        alice = await cluster.user("alice")
        key, by_public_key, of_session = [
            await alice.generate_key(KeyType.P256, Usage.SIGN, each)
            for each in (
                PROTECTED,
                attributes(public={"DESTROYABLE": False}),
                attributes(DESTROYABLE=False, session=True),
            )
        ]
        await alice.delete(of_session.name)
        for call in (
            alice.delete(key.name),
            alice.delete(by_public_key.name),
            alice.set_attributes(key.name, Attributes("ca")),
            cluster.hsm.running[0].application_keys.delete(ALICE, key.name, force=True),
            cluster.as_officer(DeleteObject(key.name)),
            cluster.as_officer(DeleteCryptoUser("alice", with_objects=True)),
        ):
            assert await code_of(call) is HsmCode.NOT_ALLOWED
        await sign_and_verify(alice, key)
        await cluster.as_officer(DeleteObject(key.name, force=True))
        await cluster.as_officer(DeleteCryptoUser("alice", with_objects=True, force=True))
        assert cluster.hsm.running[0].application_keys.objects(None) == []


@pytest.mark.slow
@pytest.mark.usefixtures("quick_polls")
@pytest.mark.virtual_time
async def test_an_abandoned_attempt_deletes_no_undestroyable_key(tmp_path: Path) -> None:
    """A retry of the same creation gets the earlier key. The third member has never heard of it."""
    async with application_cluster(tmp_path, azs=("a", "b", "c")) as cluster:
        hsm = cluster.hsm
        first, second, third = (node.application_keys for node in hsm.running.values())

        def request(wanted, *nonces):
            abandoned = tuple(Attempt(nonce, "hsm-a") for nonce in nonces)
            return GenerateKey(
                Creation(cluster.hsm.environment.entropy.random_bytes(16), abandoned), KeyType.P256, Usage.SIGN, wanted
            )

        plain, protected = request(attributes()), request(PROTECTED)
        tightened = await first.generate(ALICE, plain)
        await first.set_attributes(ALICE, tightened.name, attributes("other", DESTROYABLE=False))
        await hsm.cut(0, 2)
        await hsm.cut(1, 2)
        key = await first.generate(ALICE, protected)
        nonces = plain.creation.nonce, protected.creation.nonce
        assert await code_of(third.generate(ALICE, request(attributes(), *nonces))) is HsmCode.TOO_FEW_COPIES
        assert await second.generate(ALICE, request(PROTECTED, *nonces)) == key
        new = await second.generate(ALICE, request(attributes(), *nonces))
        hsm.cuts.clear()
        await hsm.until_all_serve()
        for keys in (first, second, third):
            assert {each.name for each in keys.objects(ALICE)} == {tightened.name, key.name, new.name}


@pytest.mark.slow
@pytest.mark.usefixtures("quick_polls")
@pytest.mark.parametrize("ending", ["refusal", "cancellation", "completion"])
@pytest.mark.virtual_time
async def test_an_attempt_that_ends_late_leaves_the_key_that_a_later_one_completed(tmp_path: Path, ending) -> None:
    async with application_cluster(tmp_path, azs=("a", "b", "c")) as cluster:
        alice = await cluster.user("alice", places=[1])
        first, second, _ = cluster.hsm.running.values()
        tell, nonce, scope, completed = (
            first.others.tell,
            cluster.hsm.environment.entropy.random_bytes(16),
            trio.CancelScope(),
            [],
        )

        def request(creation):
            return GenerateKey(creation, KeyType.P256, Usage.SIGN, PROTECTED)

        async def tell_then_hang(records):
            del first.others.tell
            holders = await tell(records)
            abandoned = (Attempt(nonce, first.config.node),)
            completed.append(
                await second.application_keys.generate(
                    ALICE, request(Creation(cluster.hsm.environment.entropy.random_bytes(16), abandoned))
                )
            )
            await alice.set_attributes(completed[0].name, attributes("renamed", DESTROYABLE=False))
            if ending == "cancellation":
                scope.cancel()
            return holders if ending != "refusal" else set()

        first.others.tell = tell_then_hang
        with scope, suppress(HsmRefusal):
            await first.application_keys.generate(ALICE, request(Creation(nonce, ())))
        assert [(each.name, each.attributes.label) for each in await alice.objects()] == [
            (completed[0].name, "renamed")
        ]
        await sign_and_verify(alice, completed[0])


@pytest.mark.parametrize("with_objects", [True, False])
@pytest.mark.virtual_time
async def test_a_users_deletion_checks_its_keys_after_waiting_for_logins(tmp_path: Path, with_objects) -> None:
    async with application_cluster(tmp_path) as cluster:
        alice, node = await cluster.user("alice", places=[0]), cluster.hsm.running[0]
        turn = node.crypto_users._turns["alice"]

        async def delete():
            assert await code_of(cluster.as_officer(DeleteCryptoUser("alice", with_objects)))

        async with trio.open_nursery() as nursery, turn:
            nursery.start_soon(delete)
            with trio.fail_after(20):
                while not turn.statistics().tasks_waiting:  # noqa: ASYNC110
                    await trio.sleep(0.01)
            key = await alice.generate_key(KeyType.P256, Usage.SIGN, PROTECTED)
        await sign_and_verify(alice, key)


@pytest.mark.virtual_time
async def test_a_new_restriction_is_acknowledged_only_once_every_member_has_it(tmp_path: Path, monkeypatch) -> None:
    async with application_cluster(tmp_path, azs=("a", "b", "c")) as cluster:
        hsm, alice = cluster.hsm, await cluster.user("alice")
        first, _, third = hsm.running.values()
        key = await alice.generate_key(KeyType.P256, Usage.SIGN, attributes())
        await hsm.cut(0, 2)
        await hsm.cut(1, 2)
        assert await code_of(alice.set_attributes(key.name, PROTECTED)) is HsmCode.NOT_ENABLED
        assert await alice.objects() == [key]

        with monkeypatch.context() as patch:  # The first member hasn't noticed the partition yet.
            patch.setattr(type(first.others), "reached", {"hsm-b", "hsm-c"}, raising=False)
            for _ in range(2):
                protection = first.application_keys.set_attributes(ALICE, key.name, PROTECTED)
                assert await code_of(protection) is HsmCode.TOO_FEW_COPIES
        relabelling = third.application_keys.set_attributes(ALICE, key.name, attributes("renamed"))
        assert await code_of(relabelling) is HsmCode.TOO_FEW_COPIES
        hsm.cuts.clear()
        await hsm.until_all_serve()
        await hsm.until(lambda: third.application_keys.visible(ALICE, key.name).attributes == PROTECTED)
        assert (await alice.set_attributes(key.name, PROTECTED)).missing == ()


@pytest.mark.slow
@pytest.mark.usefixtures("quick_polls")
@pytest.mark.virtual_time
async def test_the_client_reports_a_refusal_that_had_an_effect(tmp_path: Path) -> None:
    """The cut-off member relabels the key. The others refuse to, because they know that it is deleted."""
    async with application_cluster(tmp_path, azs=("a", "b", "c")) as cluster:
        alice, cut_off = await cluster.user("alice", places=[0]), cluster.client("alice", places=[2])
        key = await alice.generate_key(KeyType.P256, Usage.SIGN, attributes())
        await cut_off.log_in("alice", PASSWORD)
        await cluster.hsm.cut(0, 2)
        await cluster.hsm.cut(1, 2)
        await alice.delete(key.name)
        assert await code_of(cut_off.set_attributes(key.name, attributes("renamed"))) is HsmCode.TOO_FEW_COPIES


@pytest.mark.slow
@pytest.mark.parametrize("write_s", [0, 0.2])
@pytest.mark.virtual_time
async def test_of_two_concurrent_restrictions_the_lost_one_fails(tmp_path: Path, monkeypatch, write_s: float) -> None:
    """With a slow disk, the second member acknowledges the other restriction before it has written its own."""
    async with application_cluster(tmp_path) as cluster:
        alice = await cluster.user("alice")
        key = await alice.generate_key(KeyType.P256, Usage.SIGN, attributes())
        first, second = cluster.hsm.running.values()
        write, succeeded, codes = second.sharing.objects._write, [], []

        async def write_slowly(update):
            await trio.sleep(write_s)
            await write(update)

        async def restrict(node, wanted, delay_s):
            await trio.sleep(delay_s)
            try:
                await node.application_keys.set_attributes(ALICE, key.name, wanted)
                succeeded.append(wanted)
            except HsmRefusal as refusal:
                codes.append(refusal.code)

        monkeypatch.setattr(second.sharing.objects, "_write", write_slowly)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(restrict, first, PROTECTED, 0)
            nursery.start_soon(restrict, second, attributes(COPYABLE=False), write_s / 2)
        assert codes == [HsmCode.NOT_ALLOWED]
        for node in (first, second):
            assert [node.application_keys.visible(ALICE, key.name).attributes] == succeeded


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_an_acknowledged_restriction_can_be_repeated_while_a_member_is_down(tmp_path: Path) -> None:
    async with application_cluster(tmp_path, azs=("a", "b", "c")) as cluster:
        alice = await cluster.user("alice", places=[0])
        key = await alice.generate_key(KeyType.P256, Usage.SIGN, attributes())
        await alice.set_attributes(key.name, PROTECTED)
        await cluster.hsm.stop(2)
        renamed = attributes("renamed", DESTROYABLE=False)
        for place, wanted in enumerate((PROTECTED, PROTECTED, renamed, renamed)):
            keys = cluster.hsm.running[place % 2].application_keys
            assert (await keys.set_attributes(ALICE, key.name, wanted)).missing == ("hsm-c",)
