"""Requests and responses hide their secrets in log lines and tracebacks."""

import msgspec
import pytest

from keycluster.cluster.wire import admin, iam, operations, sts
from keycluster.cluster.wire.shape import without_secrets

SECRET = "topsecret"
ACCESS_KEY = iam.AccessKey(
    user_name="ann", access_key_id="AKIA", status="Active", secret_access_key=SECRET, create_date=0.0
)


@pytest.mark.parametrize(
    "shape",
    [
        operations.EncryptRequest(key_id="k", plaintext=SECRET.encode()),
        operations.DecryptResponse(key_id="k", plaintext=SECRET.encode(), encryption_algorithm="SYMMETRIC_DEFAULT"),
        operations.GenerateDataKeyResponse(ciphertext_blob=b"", plaintext=SECRET.encode(), key_id="k"),
        operations.GenerateRandomResponse(plaintext=SECRET.encode()),
        iam.CreateAccessKeyResponse(access_key=ACCESS_KEY),
        sts.AssumeRoleResponse(
            credentials=sts.Credentials(
                access_key_id="ASIA", secret_access_key=SECRET, session_token=SECRET, expiration=0.0
            ),
            assumed_role_user=sts.AssumedRoleUser(assumed_role_id="AROA:s", arn="arn"),
        ),
        sts.AssumeRoleWithWebIdentityRequest(role_arn="arn", role_session_name="s", web_identity_token=SECRET),
        admin.IssueJoinTokenResponse(token=SECRET, expires=0.0),
        admin.CreateAccessKeyResponse(access_key_id="AKIA", secret_access_key=SECRET, account="123456789012"),
    ],
    ids=lambda shape: type(shape).__name__,
)
def test_repr_has_no_secret(shape: msgspec.Struct) -> None:
    """Plaintexts, data keys and one-time secrets are hidden, also in nested objects."""
    assert SECRET not in repr(shape)
    assert SECRET not in repr([shape])
    assert type(shape).__name__ in repr(shape)


def test_audit_trail_gets_responses_without_secrets() -> None:
    """Nested secrets are removed too. Other fields stay."""
    response = iam.CreateAccessKeyResponse(access_key=ACCESS_KEY)
    assert SECRET.encode() not in msgspec.msgpack.encode(without_secrets(response))
    assert without_secrets(response).access_key.access_key_id == "AKIA"
    listed = iam.ListUserPoliciesResponse(policy_names=("a",), is_truncated=False)
    assert without_secrets(listed) is listed


def test_repr_shows_what_is_no_secret() -> None:
    """Names, texts and the sizes of bytes, without absent members."""
    request = operations.EncryptRequest(key_id="k", plaintext=b"four", encryption_context={"a": "b"})
    assert repr(request) == "EncryptRequest(key_id='k', plaintext=<4 bytes>, encryption_context={'a': 'b'})"
