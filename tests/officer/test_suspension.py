"""A member that was removed while it was down keeps its keys until the officer decides."""

from contextlib import asynccontextmanager

import pytest

from keycluster.cluster.wire.hsm import HsmCode
from keycluster.cluster.wire.hsm_officer import ChangeMember, RevokeCertificate
from keycluster.officer import OfficerFailed
from keycluster.officer.rotation import plan_rotation, remove_members
from tests.support.node.hsm.applications import code_of
from tests.support.node.hsm.cluster_in_process import hsm_cluster
from tests.support.node.hsm.custody import officer_with, require_two_of_three, rotate
from tests.support.node.hsm.rotations import EARLIER, as_officer, decrypts, make_key

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time, pytest.mark.usefixtures("quick_polls")]


@asynccontextmanager
async def suspended_holders(tmp_path):
    """Under a quorum, a and b have the only copies of a key and of a revocation, and are suspended."""
    async with hsm_cluster(tmp_path, azs="abc") as hsm:
        await require_two_of_three(hsm)
        officer = officer_with(hsm, "alice", "bob")
        await hsm.stop(2)
        ciphertext = await make_key(hsm, EARLIER)
        await officer.update(RevokeCertificate("1f"))
        for place in (0, 1):
            await hsm.stop(place)
        await hsm.start(2)
        for node in ("hsm-a", "hsm-b"):
            await officer.remove(node)
        for place in (0, 1):
            await hsm.start(place)
        await hsm.until(lambda: all(hsm.running[place].sharing.is_suspended for place in (0, 1)))
        yield hsm, officer, ciphertext


@pytest.mark.parametrize("is_rotated", [False, True])
async def test_only_copies_are_listed_and_can_be_kept(tmp_path, is_rotated):
    async with suspended_holders(tmp_path) as (hsm, officer, ciphertext):
        if is_rotated:
            await remove_members(officer, await plan_rotation(officer, remove=(), now_s=0), progress=print)
            async with hsm.link(2):
                await rotate(hsm, officer=officer)
            await hsm.until(lambda: all(node.sharing.chain.generation for node in hsm.running.values()))
        await hsm.stop(0)
        await hsm.start(0)
        assert await code_of(decrypts(hsm, EARLIER, ciphertext, 0)) is HsmCode.NOT_READY
        assert list((await officer.check_unconfirmed()).received) == ["hsm-a", "hsm-b"]
        lines = []
        with pytest.raises(OfficerFailed, match=r"keys that hsm-c lacks \(keys: 1\)"):
            await officer.remove("hsm-a", report=lines.append)
        assert lines == [f"hsm-c lacks key {EARLIER.hex()}", "hsm-c lacks the revocation of serial/1f"]
        await officer.remove("hsm-a", keeps_keys=True)
        await officer.remove("hsm-b")
        assert all(hsm.running[place].sharing.materials.is_zeroised for place in (0, 1))
        assert not officer.unconfirmed
        assert await decrypts(hsm, EARLIER, ciphertext, 2)


async def test_force_and_zeroise_erase_them_with_the_quorums_approval(tmp_path):
    async with suspended_holders(tmp_path) as (hsm, officer, _):
        unapproved = ChangeMember(officer._removal(hsm.members[0]))
        assert (await as_officer(hsm.officer, hsm.members[0], unapproved)).code is HsmCode.APPROVAL_REQUIRED
        await officer.remove("hsm-a", force=True)
        assert await officer.zeroise() == {"hsm-b": True, "hsm-c": True}
        assert all(node.sharing.materials.is_zeroised for node in hsm.running.values())
