"""Turning custom key store requests into commands: the preceding HSM calls, and the protection of secrets."""

from typing import Any

import pytest
from msgspec.structs import replace

from keycluster.cluster.schema.commands import Caller, hash_parameters
from keycluster.cluster.schema.key_stores.records import hsm_key_name, load_key_store
from keycluster.cluster.schema.keys.lifecycle import CreateKey
from keycluster.cluster.types import KeyId
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import KmsError, ValidationException
from keycluster.cluster.wire.hsm import KeyMade, MakeKey
from keycluster.cluster.wire.validate import Validator
from keycluster.node.kms.audit.record import PARAMETERS
from keycluster.node.kms.serving.framework.key_store_request import KeyStoreRequest
from keycluster.node.kms.serving.handlers.key_stores.stores import create_key_in_store
from keycluster.node.kms.serving.key_stores.access import open_access
from tests.support.applying_context import ApplyingContext
from tests.support.node.kms.serving.tenant_context import PASSWORD, TenantContext
from tests.support.store_machine import StoreMachine

REQUEST_ID = b"a request's id  "


def test_region_learns_the_password_and_shows_it_nowhere() -> None:
    """It appears in no repr, error, audit record or log, nor as a hash that could be brute-forced from a disk."""
    region = TenantContext()
    store_id = region.create_store()
    store = load_key_store(region.machine.state, store_id)
    assert store is not None
    assert open_access(region.machine.state, region.keyring, store).passwords == (PASSWORD,)
    assert not any(PASSWORD.encode() in entry.payload for entry in region.machine.entries)
    request = region.new_store()
    assert PASSWORD not in repr(request)
    assert PASSWORD not in PARAMETERS["CreateCustomKeyStore"](request)
    other = replace(request, key_store_password="another password")
    assert hash_parameters("CreateCustomKeyStore", request) == hash_parameters("CreateCustomKeyStore", other)
    with pytest.raises(ValidationException) as refusal:
        Validator(wire.CreateCustomKeyStoreRequest).check(replace(request, key_store_password=PASSWORD * 2))
    assert refusal.value.message == (
        "1 validation error detected: Value at 'keyStorePassword' failed to satisfy constraint: "
        "Member must have length less than or equal to 32"
    )


@pytest.mark.parametrize(
    ("members", "code"),
    [
        ({"custom_key_store_type": "EXTERNAL_KEY_STORE"}, "UnsupportedOperationException"),
        ({"xks_proxy_uri_path": "/kms/xks/v1"}, "ValidationException"),
        ({"key_store_password": None}, "ValidationException"),
        ({"cloud_hsm_cluster_id": None}, "ValidationException"),
        ({"trust_anchor_certificate": None}, "ValidationException"),
        ({"trust_anchor_certificate": "a certificate"}, "IncorrectTrustAnchorException"),
    ],
)
def test_store_that_cannot_be_is_refused(members: dict[str, Any], code: str) -> None:
    region = TenantContext()
    region.register()
    with pytest.raises(KmsError) as refusal:
        region.write("CreateCustomKeyStore", region.new_store(**members))
    assert refusal.value.code == code


def test_only_the_tenants_ca_certifies_the_region() -> None:
    region = TenantContext()
    told = region.write("RegisterHsmCluster", region.asked)
    for certificate, code in (
        (b"no certificate", "ValidationException"),
        (region.certificate(told.public_key, by=region.new_tenant()), "IncorrectTrustAnchorException"),
        (region.certificate(region.asked.hsms[0].identity_key), "ConflictException"),
    ):
        with pytest.raises(KmsError) as refusal:
            region.write("RegisterHsmCluster", replace(region.asked, client_certificate=certificate))
        assert refusal.value.code == code


def test_hsms_without_a_key_of_their_own_are_refused() -> None:
    region = TenantContext()
    spoiled = replace(region.asked.hsms[0], identity_key=b"no key")
    with pytest.raises(ValidationException):
        region.write("RegisterHsmCluster", replace(region.asked, hsms=(spoiled,)))


def asked_for(region: ApplyingContext, store: str, *, caller: Caller | None = None, id_: bytes = REQUEST_ID) -> Any:
    """Returns the result of the CreateKey handler."""
    call = region.call("CreateKey", caller)
    call.request_id = id_
    return create_key_in_store(call, store, "", None, ())


def test_repeated_create_key_is_one_key() -> None:
    """Its id follows from caller and request, and the material has the same name."""
    region = ApplyingContext()
    region.machine = machine = StoreMachine()
    region.consensus.state = machine.state
    store = machine.connected_store()
    first, again = asked_for(region, store), asked_for(region, store)
    assert isinstance(first, KeyStoreRequest)
    assert first.requests == again.requests
    [make] = first.requests
    assert isinstance(make, MakeKey)
    body = first.then([KeyMade(("a", "b"))])
    assert isinstance(body, CreateKey)
    assert make.key == body.backing.id == hsm_key_name(body.key_id)
    created = machine.ok(body, wire.CreateKeyResponse)
    assert machine.ok(again.then([KeyMade(("a", "b"))]), wire.CreateKeyResponse) == created
    assert KeyId(created.key_metadata.key_id) == body.key_id
    assert asked_for(region, store, id_=bytes(15) + b"1").requests != first.requests


def test_hsms_are_not_asked_for_what_may_not_be() -> None:
    """`apply` says why, by the state that counts: this node may be behind."""
    region = ApplyingContext()
    region.machine = machine = StoreMachine()
    region.consensus.state = machine.state
    store = machine.connected_store()
    unknown = asked_for(region, "cks-00000000000000009")
    foreign = asked_for(region, store, caller=machine.other)
    assert machine.code(unknown) == machine.code(foreign, caller=machine.other) == "CustomKeyStoreNotFoundException"
