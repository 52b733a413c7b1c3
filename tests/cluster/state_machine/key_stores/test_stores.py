"""The errors of `apply` for HSM clusters and custom key stores, each with AWS's code and its cause."""

from typing import Any

import pytest
from msgspec.structs import replace

from keycluster.cluster.schema.command_parts import NewBackingKey
from keycluster.cluster.schema.key_stores.hsm_clusters import DeregisterHsmCluster
from keycluster.cluster.schema.key_stores.records import KEY_STORES_MAX, load_hsm_cluster
from keycluster.cluster.schema.key_stores.stores import (
    ConnectCustomKeyStore,
    DisconnectCustomKeyStore,
    UpdateCustomKeyStore,
)
from keycluster.cluster.wire.hsm_clusters import RegisterHsmClusterResponse
from tests.support.context_on_memory import ACCOUNT
from tests.support.key_machine import KeyMachine
from tests.support.store_machine import CLUSTER, OTHER_CLUSTER, StoreMachine, hsm, new_store, registration

UNKNOWN = "cks-00000000000000009"


def cluster_id(number: int) -> str:
    return f"cluster-aaaaaaaaaa{'abcdefghijk'[number]}"


@pytest.mark.parametrize(
    ("code", "fields"),
    [
        ("CloudHsmClusterNotFoundException", {"cluster_id": "cluster-zzzzzzzzzzz"}),
        ("IncorrectTrustAnchorException", {"trust_anchor": b"another CA"}),
        ("CustomKeyStoreNameInUseException", {"name": "store 1"}),
        ("CloudHsmClusterInUseException", {"cluster_id": CLUSTER}),
        ("ValidationException", {"custom_key_store_id": "cks-1"}),
        ("ValidationException", {"password_sealed": b"in the clear"}),
        ("ValidationException", {"name": ""}),
        ("KMSInternalException", {"password_sealed": b"\x01\x00\x00\x00\x07" + bytes(40)}),  # An old domain key.
    ],
)
def test_create_is_refused(code: str, fields: dict[str, Any]) -> None:
    machine = StoreMachine()
    machine.register(CLUSTER)
    machine.register(OTHER_CLUSTER)
    machine.ok(new_store(1))
    assert machine.code(new_store(2, **{"cluster_id": OTHER_CLUSTER, **fields})) == code
    machine.ok(new_store(2, cluster_id=OTHER_CLUSTER))


def test_create_needs_a_cluster_that_is_certified_and_in_two_azs() -> None:
    machine = StoreMachine()
    machine.ok(registration())
    assert machine.code(new_store(1)) == "CloudHsmClusterNotActiveException"
    machine.ok(registration(azs="a", certificate=b"certificate"))
    assert machine.code(new_store(1)) == "CloudHsmClusterInvalidConfigurationException"
    machine.ok(registration(azs="abc"))
    machine.ok(new_store(1))


def test_account_has_ten_clusters_and_ten_stores() -> None:
    machine = StoreMachine()
    for number in range(KEY_STORES_MAX):
        machine.register(cluster_id(number))
        machine.ok(new_store(number, cluster_id=cluster_id(number)))
    assert machine.code(registration(cluster_id(KEY_STORES_MAX))) == "LimitExceededException"
    assert machine.code(new_store(KEY_STORES_MAX)) == "LimitExceededException"
    machine.register(CLUSTER, caller=machine.other)


@pytest.mark.parametrize(
    ("code", "fields"),
    [
        ("IncorrectTrustAnchorException", {"trust_anchor": b"another CA"}),
        ("ConflictException", {"certificate": b"c", "public_key": b"another key"}),
        ("ValidationException", {"members": ()}),
        ("ValidationException", {"members": (hsm("a"), hsm("a"))}),
        ("ValidationException", {"members": (hsm("a"), replace(hsm("b"), identity_key=hsm("a").identity_key))}),
        ("ValidationException", {"members": tuple(replace(hsm("a"), node=f"{n}") for n in range(29))}),
        ("ValidationException", {"trust_anchor": bytes(4_097)}),
    ],
)
def test_registration_is_refused(code: str, fields: dict[str, Any]) -> None:
    machine = StoreMachine()
    machine.register()
    assert machine.code(registration(**fields)) == code


def test_certificate_comes_second() -> None:
    """The tenant's CA certifies the region's key, so there has to be one. It stays when members change."""
    machine = StoreMachine()
    assert machine.code(registration(certificate=b"certificate")) == "CloudHsmClusterNotFoundException"
    told = machine.ok(registration(), RegisterHsmClusterResponse)
    assert (told.public_key, told.active) == (registration().public_key, False)
    assert machine.ok(registration(certificate=b"certificate"), RegisterHsmClusterResponse).active
    again = machine.ok(registration(azs="bc", public_key=b"another key"), RegisterHsmClusterResponse)
    assert (again.public_key, again.active) == (told.public_key, True)
    cluster = load_hsm_cluster(machine.state, ACCOUNT, CLUSTER)
    assert cluster is not None
    assert [member.az for member in cluster.members] == ["b", "c"]


def test_other_clusters_have_none_of_the_keys() -> None:
    """A restored cluster keeps its id, so a cluster with another id is never related."""
    machine = StoreMachine()
    store = machine.connected_store()
    machine.ok(DisconnectCustomKeyStore(store))
    machine.register(OTHER_CLUSTER)
    machine.ok(UpdateCustomKeyStore(store, None, CLUSTER, None))
    assert machine.code(UpdateCustomKeyStore(store, None, OTHER_CLUSTER, None)) == "CloudHsmClusterNotRelatedException"
    unknown = UpdateCustomKeyStore(store, None, "cluster-zzzzzzzzzzz", None)
    assert machine.code(unknown) == "CloudHsmClusterNotFoundException"


def test_accounts_know_nothing_of_each_others_stores_and_clusters() -> None:
    """The error is the same as for a missing resource, and no account can take over another's cluster id."""
    machine = StoreMachine()
    store, other = machine.connected_store(), machine.other
    for body in (ConnectCustomKeyStore, DisconnectCustomKeyStore):
        refusals = {machine.refusal(body(name), caller=other)[1].replace(name, "") for name in (store, UNKNOWN)}
        assert len(refusals) == 1
    assert machine.code(DeregisterHsmCluster(CLUSTER), caller=other) == "CloudHsmClusterNotFoundException"
    assert machine.code(machine.new_store_key(store), caller=other) == "CustomKeyStoreNotFoundException"
    machine.register(CLUSTER, caller=other, trust_anchor=b"another CA")


def test_key_in_a_store_needs_its_hsms() -> None:
    """A node that hadn't heard of the store has asked none, and its command says so."""
    machine = StoreMachine()
    store = machine.connected_store()
    body = machine.new_store_key(store)
    assert machine.code(replace(body, backing=NewBackingKey(b"", b""))) == "KMSInternalException"
    assert machine.code(replace(body, backing=NewBackingKey(bytes(16), b""))) == "ValidationException"
    assert machine.code(replace(body, backing=machine.next_backing_key())) == "ValidationException"
    assert machine.code(replace(body, custom_key_store_id=UNKNOWN)) == "CustomKeyStoreNotFoundException"
    machine.ok(body)


def test_region_in_the_first_version_knows_nothing_of_it() -> None:
    """All members have to apply the same, and an older release couldn't."""
    machine = KeyMachine()
    assert machine.refusal(registration()) == ("KMSInternalException", "The log entry is not a command")
    in_store = replace(machine.new_create_key(), custom_key_store_id=UNKNOWN)
    assert machine.refusal(in_store) == ("KMSInternalException", "The log entry is not a command")
