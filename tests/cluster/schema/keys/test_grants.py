"""Grants as they are written: operations, tokens, ids."""

from typing import Any

import botocore.session
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from keycluster.cluster.schema.keys.grant_tokens import NamedGrant, make_grant_token, parse_grant_token
from keycluster.cluster.schema.keys.grants import (
    OPERATIONS,
    GrantRecord,
    named_grant_id,
    operation_names,
    operation_set,
    operations_of,
)
from keycluster.cluster.schema.records import decode_record
from keycluster.cluster.types import AccountId, ClusterTime, KeyId
from keycluster.cluster.wire.errors import InvalidGrantTokenException
from tests.support.format_vectors import format_vectors

[VECTOR] = format_vectors("grant token")
NAMED = NamedGrant(AccountId(VECTOR["account"]), KeyId(VECTOR["key id"]), VECTOR["grant id"])


def test_operations_are_awss_in_its_order() -> None:
    """Rows refer to operations by position, so new ones are appended."""
    model: Any = botocore.session.get_session().get_service_model("kms")
    assert list(OPERATIONS) == model.shape_for("GrantOperation").enum


@given(st.sets(st.sampled_from(OPERATIONS)))
def test_a_set_of_operations_has_one_number(chosen: set[str]) -> None:
    """The number also converts back to the set."""
    assert set(operation_names(operation_set(chosen))) == chosen


@pytest.mark.parametrize(
    ("spec", "usage", "can", "cannot"),
    [
        ("SYMMETRIC_DEFAULT", "ENCRYPT_DECRYPT", "GenerateDataKeyPair", "GetPublicKey"),
        ("RSA_2048", "ENCRYPT_DECRYPT", "GetPublicKey", "GenerateDataKey"),
        ("RSA_2048", "SIGN_VERIFY", "Sign", "Encrypt"),
        ("HMAC_256", "GENERATE_VERIFY_MAC", "VerifyMac", "GetPublicKey"),
        ("ECC_NIST_P256", "KEY_AGREEMENT", "DeriveSharedSecret", "Verify"),
        ("ML_KEM_768", "ENCAPSULATE_DECAPSULATE", "Decapsulate", "Decrypt"),
    ],
)
def test_each_kind_of_key_has_its_operations(spec: str, usage: str, can: str, cannot: str) -> None:
    """DescribeKey, CreateGrant and RetireGrant are for all."""
    possible = operation_names(operations_of(spec, usage))
    assert {can, "DescribeKey", "CreateGrant", "RetireGrant"} <= set(possible)
    assert cannot not in possible


def test_vectors_of_ids_and_tokens() -> None:
    """The vectors are those in docs/internals/formats.md."""
    [named] = format_vectors("named grant")
    grant = decode_record(named["row"], GrantRecord)
    assert (grant.name, grant.grant_id, grant.created) == ("orders", b"", 0)
    assert named_grant_id(replace(grant, grant_id=bytes(32), created=ClusterTime(7))) == named["grant id"]
    assert make_grant_token(NAMED, VECTOR["random"]) == VECTOR["token"]
    assert parse_grant_token(VECTOR["token"]) == NAMED


@given(st.data())
def test_a_token_that_was_changed_is_none(data: st.DataObject) -> None:
    """One letter is enough, wherever it is; so is one more or one less."""
    token, letter = VECTOR["token"], data.draw(st.characters())
    place, length = data.draw(st.integers(0, len(token))), data.draw(st.integers(0, 1))
    changed = token[:place] + data.draw(st.sampled_from(["", letter])) + token[place + length :]
    if changed != token:
        with pytest.raises(InvalidGrantTokenException):
            parse_grant_token(changed)
