"""HSM errors reach callers with AWS's codes, and without details meant for operators."""

import pytest

from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.wire.errors import (
    CloudHsmClusterInvalidConfigurationException,
    CustomKeyStoreInvalidStateException,
    DependencyTimeoutException,
    InvalidCiphertextException,
    KeyUnavailableException,
    KmsError,
    KMSInvalidStateException,
    ThrottlingException,
)
from keycluster.cluster.wire.hsm import HsmCode, HsmRefusal
from keycluster.node.kms.serving.key_stores.refusals import as_modelled, error_of_refusal, unreachable


@pytest.mark.parametrize("code", HsmCode)
def test_every_refusal_of_an_hsm_has_an_error(code: HsmCode) -> None:
    """This covers each operation that calls HSMs. The HSM's message appears only in the log."""
    special = {HsmCode.CIPHERTEXT_INVALID: InvalidCiphertextException, HsmCode.THROTTLED: ThrottlingException}
    expected: dict[str, type[KmsError]] = {
        "Encrypt": KMSInvalidStateException,
        "GenerateRandom": CustomKeyStoreInvalidStateException,
        "CreateKey": CloudHsmClusterInvalidConfigurationException,
    }
    for operation, usual in expected.items():
        error = error_of_refusal(operation, HsmRefusal(code, "slot 7 says no"))
        assert type(error) is special.get(code, usual)
        assert "slot 7" not in error.message
        assert code in special or "slot 7" in error.detail


def test_store_that_may_not_be_used_has_the_error_of_the_operation() -> None:
    """A node that can't know says so retryably, as it does for any other request."""
    disconnected, unknown = KMSInvalidStateException("disconnected"), KeyUnavailableException("who knows")
    assert type(as_modelled(OPERATIONS["Decrypt"], disconnected)) is KMSInvalidStateException
    assert type(as_modelled(OPERATIONS["GenerateRandom"], disconnected)) is CustomKeyStoreInvalidStateException
    assert type(as_modelled(OPERATIONS["Decrypt"], unknown)) is KeyUnavailableException
    assert type(as_modelled(OPERATIONS["CreateKey"], unknown)) is DependencyTimeoutException
    assert not unreachable("Decrypt", "both are gone").retryable  # Else clients would avoid this node for all keys.
