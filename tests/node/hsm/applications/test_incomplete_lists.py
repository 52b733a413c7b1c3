"""A client doesn't take a key for absent on the word of a member that is behind or cut off."""

from functools import partial

import pytest

from keycluster.client.hsm.client import HsmUnavailable
from keycluster.client.hsm.pkcs11.objects import ObjectTable
from keycluster.cluster.wire.hsm_applications import Attributes
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Usage
from keycluster.cluster.wire.pkcs11 import CKA
from tests.support.node.hsm.applications import PASSWORD, application_cluster, sign_and_verify
from tests.support.node.hsm.custody import rotate
from tests.support.node.hsm.rotations import partition, reconnect
from tests.support.node.hsm.virtual_client import run_in_lockstep

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time, pytest.mark.usefixtures("quick_polls")]


@pytest.mark.parametrize("misses_rotation", [False, True])
async def test_a_complete_list_is_preferred_and_an_incomplete_one_proves_no_absence(tmp_path, misses_rotation):
    async with application_cluster(tmp_path, azs="abc") as cluster:
        hsm, web = cluster.hsm, await cluster.user("web", places=[0])
        earlier = await web.generate_key(KeyType.P256, Usage.SIGN, Attributes("earlier"))
        await partition(hsm, [0, 1], [2])
        if misses_rotation:
            await rotate(hsm, patience_s=0.3)
        later = await web.generate_key(KeyType.P256, Usage.SIGN, Attributes("later"))
        if misses_rotation:
            await reconnect(hsm)
            await hsm.until_all_serve()
        client = cluster.client("web", places=[2])
        await client.log_in("web", PASSWORD)
        assert later in await client.objects()
        assert await client.objects(lambda each: each.attributes.label == "absent") == []

        for place in (0, 1):
            await hsm.stop(place)
        assert await client.objects() == [earlier]
        await sign_and_verify(client, earlier)
        with pytest.raises(HsmUnavailable, match="behind or cut off"):
            await client.objects(lambda each: each == later)
        find = partial(ObjectTable(client.blocking).find, with_private=True)
        assert await run_in_lockstep(partial(find, {CKA.LABEL: b"earlier"}))
        with pytest.raises(HsmUnavailable, match="behind or cut off"):
            await run_in_lockstep(partial(find, {CKA.LABEL: b"later"}))


@pytest.mark.virtual_time
async def test_a_member_that_is_cut_off_from_one_peer_polls_the_others_before_it_lists(tmp_path, monkeypatch):
    monkeypatch.setattr("keycluster.node.hsm.state.peer_connections.ASK_AGAIN_S", 60)
    async with application_cluster(tmp_path, azs="abc") as cluster:
        web, other = await cluster.user("web", places=[0]), cluster.client("web", places=[2])
        await other.log_in("web", PASSWORD)
        await cluster.hsm.cut(0, 2)
        key = await web.generate_key(KeyType.P256, Usage.SIGN, Attributes("tls"))
        assert [each.name for each in await other.objects()] == [key.name]
