"""PyKMIP's client does each operation at a real HSM node."""

from pathlib import Path

import pytest
from kmip.core import enums, exceptions
from kmip.core.factories.attributes import AttributeFactory
from kmip.pie.exceptions import KmipOperationFailure
from kmip.pie.objects import ManagedObject, OpaqueObject, SecretData, SymmetricKey

from keycluster.cluster.wire.hsm import Spread
from keycluster.cluster.wire.hsm_officer import DeleteUser
from tests.support.node.hsm.kmip.kmip_cluster import Files, in_thread, kmip_cluster
from tests.support.node.hsm.kmip.pykmip_client import Algorithm, Mask, State, client, create, get, values

CBC = {
    "cryptographic_algorithm": Algorithm.AES,
    "block_cipher_mode": enums.BlockCipherMode.CBC,
    "padding_method": enums.PaddingMethod.PKCS5,
}


def attribute(name: enums.AttributeType, value: object) -> object:
    return AttributeFactory().create_attribute(name, value)


def live_a_keys_life(files: Files, port: int, other_port: int) -> None:
    with client(files, port) as kmip, client(files, other_port) as other:
        uid = kmip.create(Algorithm.AES, 256, name="db", cryptographic_usage_mask=[Mask.ENCRYPT, Mask.DECRYPT])
        with pytest.raises(KmipOperationFailure, match="PERMISSION_DENIED"):  # It isn't active yet.
            kmip.encrypt(b"plain", uid=uid, cryptographic_parameters=CBC, iv_counter_nonce=bytes(16))
        kmip.activate(uid)
        sealed, iv = kmip.encrypt(b"plain", uid=uid, cryptographic_parameters=CBC)
        assert other.decrypt(sealed, uid=uid, cryptographic_parameters=CBC, iv_counter_nonce=iv) == b"plain"
        key = other.get(uid)
        assert isinstance(key, SymmetricKey)
        assert len(key.value) == 32
        assert other.locate(attributes=[attribute(enums.AttributeType.NAME, "db")]) == [uid]
        with pytest.raises(KmipOperationFailure, match="PERMISSION_DENIED"):
            kmip.destroy(uid)
        kmip.revoke(enums.RevocationReasonCode.CESSATION_OF_OPERATION, uid)
        assert values(other.get_attributes(uid, ["State"])[1]) == {"State": State.DEACTIVATED}
        other.destroy(uid)
        with pytest.raises(KmipOperationFailure, match="ITEM_NOT_FOUND"):
            kmip.get(uid)
        assert values(kmip.get_attributes(uid, ["State"])[1]) == {"State": State.DESTROYED}
        assert kmip.locate(attributes=[attribute(enums.AttributeType.NAME, "db")]) == []


@pytest.mark.slow
async def test_a_key_lives_and_dies_at_both_members(tmp_path: Path) -> None:
    """A change that one member has acknowledged is visible at the other."""
    async with kmip_cluster(tmp_path) as cluster:
        await in_thread(live_a_keys_life, cluster.certify("kmip/db"), cluster.port(0), cluster.port(1))


SECRET = bytes(range(96))
VERSIONS = tuple(enums.KMIPVersion)[:5]


def keep_each_kind(files: Files, port: int) -> None:
    objects: tuple[ManagedObject, ...] = (
        SymmetricKey(Algorithm.AES, 128, SECRET[:16], masks=[Mask.ENCRYPT], name="key"),
        SecretData(SECRET, enums.SecretDataType.PASSWORD, masks=[Mask.VERIFY], name="secret"),
        OpaqueObject(SECRET, enums.OpaqueDataType.NONE, name="opaque"),
    )
    for version in VERSIONS:
        with client(files, port, version) as kmip:
            for kept in objects:
                uid = kmip.register(kept)
                found = kmip.get(uid)
                assert (type(found), found.value) == (type(kept), kept.value)
                names = kmip.get_attribute_list(uid)
                assert {"Unique Identifier", "Object Type", "Name", "State", "Initial Date"} <= set(names)
                assert len(kmip.get_attributes(uid)[1]) == len(names)
                kmip.destroy(uid)


def change_attributes(files: Files, port: int) -> None:
    """Like a Synology NAS, gives a key its final name after storing it."""
    with client(files, port) as kmip:
        uid = kmip.register(SecretData(SECRET, enums.SecretDataType.PASSWORD, masks=[Mask.VERIFY], name="first"))
        kmip.modify_attribute(uid, attribute=attribute(enums.AttributeType.NAME, "second"))
        assert kmip.locate(attributes=[attribute(enums.AttributeType.NAME, "first")]) == []
        assert kmip.locate(attributes=[attribute(enums.AttributeType.NAME, "second")]) == [uid]
        with pytest.raises(KmipOperationFailure, match="INVALID_FIELD"):
            kmip.create(Algorithm.AES, 256, name="second")
        kmip.delete_attribute(uid, attribute_name="Name")
        assert kmip.locate(attributes=[attribute(enums.AttributeType.NAME, "second")]) == []
        with pytest.raises(exceptions.OperationFailure) as refused:
            kmip.delete_attribute(uid, attribute_name="State")
        assert refused.value.reason is enums.ResultReason.PERMISSION_DENIED


def ask_what_there_is(files: Files, port: int) -> None:
    with client(files, port) as kmip:
        versions = kmip.proxy.discover_versions().protocol_versions
        assert [(version.major, version.minor) for version in versions] == [(1, minor) for minor in (4, 3, 2, 1, 0)]
        functions = [enums.QueryFunction.QUERY_OPERATIONS, enums.QueryFunction.QUERY_SERVER_INFORMATION]
        answer = kmip.proxy.query(query_functions=functions)
        assert enums.Operation.MODIFY_ATTRIBUTE.value in [each.value for each in answer.operations]
        assert answer.vendor_identification == "Keycluster"


@pytest.mark.slow
async def test_objects_and_attributes(tmp_path: Path) -> None:
    async with kmip_cluster(tmp_path) as cluster:
        files, port = cluster.certify("kmip/nas"), cluster.port(0)
        for work in (ask_what_there_is, keep_each_kind, change_attributes):
            await in_thread(work, files, port)


@pytest.mark.slow
async def test_clients_see_their_own_objects(tmp_path: Path) -> None:
    """The officer groups clients by the names in their certificates, and shuts them out by these names."""
    async with kmip_cluster(tmp_path) as cluster:
        port = cluster.port(0)
        one, two = cluster.certify("kmip/payments/db1"), cluster.certify("kmip/payments/db2")
        uid = await in_thread(create, one, port)
        assert await in_thread(get, two, port, uid) == ""
        assert await in_thread(get, cluster.certify("kmip/other"), port, uid) == "ITEM_NOT_FOUND"
        assert await in_thread(get, cluster.certify("region"), port, uid) == "AUTHENTICATION_NOT_SUCCESSFUL"
        async with cluster.hsm.officer.any_link() as link:
            await link.ask(DeleteUser("kmip/payments/db1"), Spread)
        assert await in_thread(get, one, cluster.port(1), uid) == "PERMISSION_DENIED"
        assert await in_thread(get, two, port, uid) == ""
