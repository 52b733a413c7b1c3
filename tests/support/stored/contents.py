"""Checks through the API that a stored region contains everything in its manifest.

A region may be opened years after it was stored. The effects of that time:

- A key with automatic rotation has rotated again.
- Nothing was destroyed. A key whose deletion date has passed still exists: the region's clock has jumped, and a jump
  delays destruction for a day of running time (cluster/state_machine/region/clock.py).
- Request ids are still remembered, because their retention is also measured in running time.
"""

import io
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace

import boto3
import pytest
from botocore.config import Config

from keycluster import KeyClient, errors
from keycluster.client.environment import REAL
from tests.support.stored.stored_region import RememberedRequest, Rotation, Sealed, StoredKey, StoredRegion

TIMEOUT_S = 30.0
REFUSALS = {"Disabled": errors.DisabledException, "PendingDeletion": errors.KMSInvalidStateException}

Callers = Mapping[str, KeyClient]
"""A client for each account."""


@asynccontextmanager
async def callers(region: StoredRegion, at: str | None = None) -> AsyncIterator[Callers]:
    """Yields clients for the whole region or one node. Logs in with every access key that must still be valid."""
    clients = {}
    async with AsyncExitStack() as opened:
        for access_key in region.manifest.access_keys:
            client = KeyClient(region.endpoints(at, access_key), timeout=TIMEOUT_S)
            if access_key.active:
                clients[access_key.account] = await opened.enter_async_context(client)
            else:
                with pytest.raises(errors.UnrecognizedClientException):
                    await opened.enter_async_context(client)
        yield clients


async def check_contents(region: StoredRegion, at: str) -> None:
    """Checks everything in the manifest against this node's responses."""
    manifest = region.manifest
    async with callers(region, at) as clients:
        for account, client in clients.items():
            theirs = [key for key in manifest.keys if key.account == account]
            assert {key.key_id for key in (await client.list_keys()).keys} == {key.key_id for key in theirs}
            aliases = {alias.alias_name: alias.target_key_id for alias in (await client.list_aliases()).aliases}
            assert aliases == {alias: key.key_id for key in theirs for alias in key.aliases}
            for key in theirs:
                await check_description(client, key)
                await check_use(client, key)
    for access_key in manifest.access_keys:
        if access_key.active:
            async with KeyClient(region.endpoints(at, access_key), timeout=TIMEOUT_S) as client:
                if access_key.operator:
                    found = {member.node_id: member.state for member in (await client.node_status()).members}
                    assert found == {name: state for name, state in manifest.members.items() if state != "removed"}
                else:
                    with pytest.raises(errors.AccessDeniedException):
                        await client.node_status()


async def check_description(client: KeyClient, key: StoredKey) -> None:
    """Checks all of the key's metadata."""
    found = (await client.describe_key(key_id=key.key_id)).key_metadata
    assert found.aws_account_id == key.account
    assert (found.key_state, found.description) == (key.state, key.description)
    assert (found.creation_date, found.deletion_date) == (key.created, key.deletion_date)
    tags = (await client.list_resource_tags(key_id=key.key_id)).tags
    assert {tag.tag_key: tag.tag_value for tag in tags} == key.tags
    assert (await client.get_key_policy(key_id=key.key_id)).policy == key.policy
    period = await client.get_key_rotation_status(key_id=key.key_id)
    assert period.rotation_period_in_days == key.rotation_period_days
    listed = (await client.list_key_rotations(key_id=key.key_id)).rotations
    rotations = tuple(Rotation(rotation.rotation_date, rotation.rotation_type) for rotation in listed)
    assert rotations[: len(key.rotations)] == key.rotations
    since = rotations[len(key.rotations) :]
    assert {rotation.type for rotation in since} <= {"AUTOMATIC"}
    if since:
        assert key.next_rotation is not None
        assert since[0].date >= key.next_rotation
    else:
        assert period.next_rotation_date == key.next_rotation


async def check_use(client: KeyClient, key: StoredKey) -> None:
    """Checks that each of the key's ciphertexts decrypts, or is rejected as the key's state requires."""
    refusal = REFUSALS.get(key.state)
    for sealed in key.ciphertexts:
        if refusal is None:
            await check_ciphertext(client, sealed)
        else:
            with pytest.raises(refusal):
                await check_ciphertext(client, sealed)
    for message in key.messages:
        await check_message(client, message)


async def check_ciphertext(client: KeyClient, sealed: Sealed) -> None:
    opened = await client.decrypt(ciphertext_blob=sealed.sealed, encryption_context=sealed.context or None)
    assert opened.plaintext == sealed.plaintext, sealed.made


async def check_message(client: KeyClient, message: Sealed) -> None:
    if message.made == "encrypt_text":
        assert await client.decrypt_text(message.sealed.decode()) == message.plaintext
        return
    sink = io.BytesIO()
    await client.decrypt_stream(io.BytesIO(message.sealed), sink, encryption_context=message.context)
    assert sink.getvalue() == message.plaintext, message.made


async def bring_back(client: KeyClient, key: StoredKey) -> None:
    """Re-enables a key that was disabled or pending deletion, and uses it."""
    if key.state == "PendingDeletion":
        await client.cancel_key_deletion(key_id=key.key_id)
    if key.state != "Enabled":
        await client.enable_key(key_id=key.key_id)
    for sealed in key.ciphertexts:
        await check_ciphertext(client, sealed)


async def repeat(region: StoredRegion, request: RememberedRequest) -> None:
    """Retries a request that the region served before it was stored."""
    environment = replace(REAL, new_request_id=lambda: request.request_id)
    async with KeyClient(region.endpoints(), timeout=TIMEOUT_S, environment=environment) as client:
        operation = getattr(client, request.operation)
        if request.error is not None:
            with pytest.raises(getattr(errors, request.error)):
                await operation(**request.arguments)
        else:
            assert (await operation(**request.arguments)).key_metadata.key_id == request.key_id


def check_aws_api(region: StoredRegion, at: str) -> None:
    """Checks some of the contents through boto3, with an access key of each account. Blocking."""
    for key in region.manifest.keys:
        access_key = next(found for found in region.manifest.access_keys if found.account == key.account)
        kms = boto3.client(
            "kms",
            region_name=region.endpoints().region,
            endpoint_url=region.aws_endpoint(at),
            aws_access_key_id=access_key.access_key_id,
            aws_secret_access_key=access_key.secret,
            config=Config(connect_timeout=5, read_timeout=TIMEOUT_S),
        )
        assert kms.describe_key(KeyId=key.key_id)["KeyMetadata"]["KeyState"] == key.state
        for sealed in key.ciphertexts if key.state == "Enabled" else ():
            opened = kms.decrypt(CiphertextBlob=sealed.sealed, EncryptionContext=sealed.context)
            assert opened["Plaintext"] == sealed.plaintext, sealed.made
