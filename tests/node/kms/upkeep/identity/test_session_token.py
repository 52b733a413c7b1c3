"""The session token of temporary credentials: the same at every node, and in every later release."""

from keycluster.node.kms.upkeep.identity.session_token import is_temporary, session_token
from tests.support.format_vectors import format_vectors


def test_token_is_derived_as_documented() -> None:
    """It depends only on the secret access key."""
    for vector in format_vectors("session token"):
        assert session_token(vector["secret access key"].encode()) == vector["token"]


def test_access_key_id_tells_temporary_credentials() -> None:
    """AWS's ids work the same way."""
    assert is_temporary("ASIAIOSFODNN7EXAMPLE")
    assert not is_temporary("AKIAIOSFODNN7EXAMPLE")
