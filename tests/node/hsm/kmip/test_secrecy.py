"""Only a client can read its objects. They aren't exposed on disk or on the link that regions use."""

from pathlib import Path

import pytest

from keycluster.cluster.wire.hsm import (
    Decrypt,
    DeleteKey,
    Encrypt,
    HsmCode,
    HsmRefusal,
    HsmRequest,
    Keys,
    ListKeys,
    MakeKey,
)
from keycluster.cluster.wire.hsm_facts import FactKind
from keycluster.node.common.hsm_protocol.facts import KMIP_KEY, is_kmip_object
from keycluster.node.hsm.kmip.spec import ObjectType, Operation, Tag
from keycluster.node.hsm.kmip.ttlv import enumeration, octets, structure, text
from tests.support.node.hsm.kmip.kmip_cluster import (
    Files,
    RawClient,
    answers,
    attribute,
    in_thread,
    kmip_cluster,
    request,
)

SECRET = b"an unmistakable secret"
NAME = b"an unmistakable name"


def keep_secret(files: Files, port: int) -> None:
    name = attribute("Name", structure(0, text(Tag.NAME_VALUE, NAME.decode()), enumeration(Tag.NAME_TYPE, 1)))
    data = structure(
        Tag.OPAQUE_OBJECT, enumeration(Tag.OPAQUE_DATA_TYPE, 0x80000000), octets(Tag.OPAQUE_DATA_VALUE, SECRET)
    )
    fields = enumeration(Tag.OBJECT_TYPE, ObjectType.OPAQUE_OBJECT), structure(Tag.TEMPLATE_ATTRIBUTE, name), data
    with RawClient(files, port) as client:
        [(refused, _)] = answers(client.ask(request((Operation.REGISTER, fields))))
    assert refused is None


def all_files(folder: Path) -> bytes:
    return b"".join(path.read_bytes() for path in folder.rglob("*") if path.is_file())


@pytest.mark.slow
async def test_objects_are_encrypted(tmp_path: Path) -> None:
    """The key is in the tokens, so members' signed records hold no plaintext either. Disks show no names."""
    async with kmip_cluster(tmp_path) as cluster:
        await in_thread(keep_secret, cluster.certify("kmip/db"), cluster.port(0))
        for node in cluster.hsm.running.values():
            [fact] = filter(is_kmip_object, node.sharing.store.of(FactKind.OBJECT))
            assert NAME in fact.content
            assert SECRET not in fact.content
        content = all_files(tmp_path)
        assert b"hsm-a" in content  # It would be found.
        assert SECRET not in content
        assert NAME not in content


@pytest.mark.slow
async def test_regions_cant_use_the_key_of_kmip(tmp_path: Path) -> None:
    async with kmip_cluster(tmp_path) as cluster:
        await in_thread(keep_secret, cluster.certify("kmip/db"), cluster.port(0))
        asked: tuple[HsmRequest, ...] = (
            Encrypt(KMIP_KEY, b"", b""),
            Decrypt(KMIP_KEY, bytes(28), b""),
            MakeKey(KMIP_KEY),
            DeleteKey(KMIP_KEY),
        )
        async with cluster.hsm.link(0) as link:
            for request_ in asked:
                with pytest.raises(HsmRefusal) as refused:
                    await link.ask(request_, Keys)
                assert refused.value.code is HsmCode.NOT_ALLOWED
            assert (await link.ask(ListKeys(), Keys)).keys == ()
