"""ReKey replaces a symmetric key under its name."""

import pytest
from kmip.core import enums
from kmip.pie.exceptions import KmipOperationFailure

from keycluster.node.hsm.kmip.attributes import link, read_attribute, write_attribute
from keycluster.node.hsm.kmip.spec import LinkType, Operation, ResultReason, Tag
from keycluster.node.hsm.kmip.ttlv import Item, Kind, boolean, date, structure
from tests.support.node.hsm.kmip.kmip_cluster import attribute, call, create, in_thread, kmip_cluster, name, named
from tests.support.node.hsm.kmip.pykmip_client import Algorithm, State, client, values

pytestmark = pytest.mark.slow


def rotate(files, port, other_port):
    with client(files, port) as kmip, client(files, other_port) as other:
        old = kmip.create(Algorithm.AES, 192, name="db")
        kmip.activate(old)
        kmip.revoke(enums.RevocationReasonCode.SUPERSEDED, old)
        before = kmip.get(old).value
        new = kmip.rekey(old)
        assert other.get(old).value == before != other.get(new).value
        assert len(other.get(new).value) == 24
        assert values(other.get_attributes(new, ["State"])[1]) == {"State": State.ACTIVE}
        with pytest.raises(KmipOperationFailure, match=f"already been replaced by {new}"):
            other.rekey(old)
        return old, new


async def test_the_replacement_takes_the_name_and_the_old_key_stays_readable(tmp_path):
    async with kmip_cluster(tmp_path) as cluster:
        old, new = await in_thread(rotate, cluster.certify("kmip/db"), cluster.port(0), cluster.port(1))
        node = cluster.hsm.running[1]
        assert (await call(node, Operation.LOCATE, [name("db")])).payload == (named(new),)
        for uid, kind, target in ((old, LinkType.REPLACEMENT, new), (new, LinkType.REPLACED, old)):
            assert (
                write_attribute(link(kind, target))
                in (await call(node, Operation.GET_ATTRIBUTES, [named(uid)])).payload
            )
        assert [each.subject for each in await cluster.log(0) if each.operation == "KMIP Rekey"] == [f"{old} {new}"]


@pytest.mark.virtual_time
async def test_an_offset_moves_the_dates_and_protection_is_inherited(tmp_path):
    async with kmip_cluster(tmp_path) as cluster:
        node = cluster.hsm.running[0]
        dates = attribute("Activation Date", date(0, 1_000)), attribute("Deactivation Date", date(0, 1_500))
        _, old = (await call(node, *create(*dates, attribute("Extractable", boolean(0, False))))).payload
        exportable = structure(Tag.TEMPLATE_ATTRIBUTE, attribute("Extractable", boolean(0, True)))
        assert (await call(node, Operation.REKEY, [old, exportable])).refusal.reason is ResultReason.PERMISSION_DENIED
        [new] = (await call(node, Operation.REKEY, [old, Item(Tag.OFFSET, Kind.INTERVAL, 60)])).payload
        described = map(read_attribute, (await call(node, Operation.GET_ATTRIBUTES, [new])).payload[1:])
        found = {each.name: each.value.value for each in described}
        assert found["Activation Date"] == found["Initial Date"] + 60 == found["Deactivation Date"] - 500
        assert (await call(node, Operation.GET, [new])).refusal.reason is ResultReason.NOT_EXTRACTABLE


@pytest.mark.parametrize("lost", range(1, 5))
@pytest.mark.virtual_time
async def test_a_retry_completes_it_whichever_write_failed(tmp_path, monkeypatch, lost):
    async with kmip_cluster(tmp_path) as cluster:
        node, other = cluster.hsm.running.values()
        _, old = (await call(node, *create(name("db")))).payload
        tell, count = node.others.tell, 0

        async def lose_from_one_on(facts, **options):
            nonlocal count
            count += 1
            return set() if count >= lost else await tell(facts, **options)

        with monkeypatch.context() as patch:
            patch.setattr(node.others, "tell", lose_from_one_on)
            assert (await call(node, Operation.REKEY, [old])).refusal.outcome == "TooFewCopies"
        assert (await call(node, Operation.LOCATE, [name("db")])).payload
        [new] = (await call(node, Operation.REKEY, [old])).payload
        assert (await call(other, Operation.LOCATE, [name("db")])).payload == (new,)
        assert (await call(other, Operation.LOCATE)).payload == (new, old)
