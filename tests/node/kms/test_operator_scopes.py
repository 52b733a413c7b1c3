"""Operator access keys with a limited scope, against a real node."""

from pathlib import Path

import pytest

from keycluster import errors
from keycluster.client.calls import reading
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.wire.shape import Shape
from keycluster.node.kms.upkeep.identity.access_keys import AccessKeySecret
from tests.support.node.kms.region_in_process import ACCESS_KEY, ACCOUNT, client_of, region_in_process


def test_the_scopes_read_and_backup_allow_no_write_but_recording_a_backup() -> None:
    allowed = {name for name, operation in OPERATIONS.items() if {"read", "backup"} & set(operation.scopes)}
    writes = {name for name in allowed if not name.startswith(("List", "Describe", "Find", "Get"))}
    assert writes == {"NodeStatus", "CreateBackup", "ReadBackup", "RecordBackup", "EndSession"}


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("scope", ["read", "backup", "daily", "accounts", "audit"])
async def test_a_scoped_key_is_denied_every_other_operation(tmp_path: Path, scope: str) -> None:
    """That includes KMS, IAM and STS operations in its own account. It doesn't count as the last operator key."""
    async with region_in_process(tmp_path) as region:
        await region.found("n0")
        async with client_of(region, "n0") as operator:
            most = 1 if scope == "accounts" else None
            made = await operator.create_scoped_access_key(account=ACCOUNT, scope=scope, accounts_max=most)
            key = (await operator.create_key()).key_metadata.arn
            listed = {entry.access_key_id: entry.scope for entry in (await operator.list_access_keys()).access_keys}
            assert listed == {ACCESS_KEY.access_key_id: "all", made.access_key_id: scope}
            async with client_of(region, "n0", AccessKeySecret(made.access_key_id, made.secret_access_key)) as client:
                denied = {}
                for name in OPERATIONS:
                    try:
                        await client._call(reading(name, lambda: Shape), Shape(), None)
                    except errors.KmsError as refusal:
                        if isinstance(refusal, errors.AccessDeniedException):
                            denied[name] = refusal.message
                assert all(f"has the scope {scope}" in message for message in denied.values())
                assert OPERATIONS.keys() - denied == {name for name, one in OPERATIONS.items() if scope in one.scopes}
                with pytest.raises(errors.AccessDeniedException):
                    await client.encrypt(key_id=key, plaintext=b"x")
                await operator.deactivate_access_key(access_key_id=made.access_key_id)
                with pytest.raises(errors.UnrecognizedClientException):
                    await client.node_status()
