"""Request handlers for a key's creation, description, state and deletion."""

import uuid
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.authorisation.resolve import key_arn
from keycluster.cluster.key_specs import ENCRYPT_DECRYPT, SYMMETRIC_DEFAULT, KeySpec
from keycluster.cluster.schema import limits
from keycluster.cluster.schema.command_parts import NO_BACKING_KEY
from keycluster.cluster.schema.key_stores.records import AWS_CLOUDHSM
from keycluster.cluster.schema.keys.lifecycle import (
    CancelKeyDeletion,
    CreateKey,
    DisableKey,
    EnableKey,
    ScheduleKeyDeletion,
    UpdateKeyDescription,
)
from keycluster.cluster.schema.keys.records import AWS_KMS, EXTERNAL, account_key_row
from keycluster.cluster.schema.multi_region.records import LINEAGE_BYTES
from keycluster.cluster.schema.records import Table
from keycluster.cluster.state_machine.keys.descriptions import key_metadata
from keycluster.cluster.types import MILLISECOND, KeyId
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import KmsError, UnsupportedOperationException, ValidationException
from keycluster.cluster.wire.key_ids import MULTI_REGION_PREFIX
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.framework.key_store_request import KeyStoreRequest
from keycluster.node.kms.serving.framework.slow import new_key_pair
from keycluster.node.kms.serving.handlers.key_stores.stores import create_key_in_store
from keycluster.node.kms.serving.handlers.keys.policies import check_new_policy
from keycluster.node.kms.serving.handlers.keys.rotation import backing_key_for
from keycluster.node.kms.serving.handlers.keys.tags import checked_tags
from keycluster.node.kms.serving.handlers.pagination import Listing, page_of, page_size, position_of


def create_key(call: Invocation, request: wire.CreateKeyRequest) -> CreateKey | KeyStoreRequest:
    spec, usage = _kind(request)
    limits.check_description(request.description or "")
    tags = checked_tags(request.tags or ())
    if request.policy is not None:
        check_new_policy(call, request.policy)
    bypasses = bool(request.bypass_policy_lockout_safety_check)
    key_id = _new_key_id(call)
    if request.multi_region:
        key_id = KeyId(MULTI_REGION_PREFIX + key_id.replace("-", ""))
    body = CreateKey(
        key_id=key_id,
        backing=NO_BACKING_KEY,
        description=request.description or "",
        policy=request.policy,
        tags=tags,
        bypasses_lockout_check=bypasses,
        key_spec=spec.name,
        key_usage=usage,
        is_imported=request.origin == EXTERNAL,
        custom_key_store_id=request.custom_key_store_id,
        lineage=call.node.entropy.random_bytes(LINEAGE_BYTES) if request.multi_region else b"",
    )
    if body.custom_key_store_id is not None:
        if not _may_create(call, body):  # Otherwise the HSMs would keep a key that `apply` rejects.
            return body
        return create_key_in_store(
            call, body.custom_key_store_id, body.description, body.policy, tags, bypasses_lockout_check=bypasses
        )
    return body if body.is_imported else _with_material(call, body, spec)


def _new_key_id(call: Invocation) -> KeyId:
    """Generates a UUID that begins with the low 16 bits of the time in milliseconds.

    The rows of concurrently created keys then share database pages. The prefix repeats every 66 seconds, so ids remain
    evenly distributed and don't reveal a key's age.
    """
    content, now = call.node.entropy.random_bytes(16), call.node.consensus.cluster_time()
    if now is not None:
        content = (now // MILLISECOND % 2**16).to_bytes(2, "big") + content[2:]
    return KeyId(str(uuid.UUID(bytes=content, version=4)))


def _may_create(call: Invocation, body: CreateKey) -> bool:
    """Whether this node's state allows the caller to create the key. This is only a precheck: `apply` makes the final
    decision."""
    try:
        call.node.authoriser.check_command(call.caller, call.operation.action, None, body)
    except KmsError:
        return False
    return True


def _with_material(call: Invocation, body: CreateKey, spec: KeySpec) -> CreateKey:
    """Adds new key material to the command.

    No key pair is generated for a caller that seems unauthorised. `apply` then returns the denial, or asks for a retry.
    """
    private_key = public_key = b""
    if spec.is_pair:
        if not _may_create(call, body):
            return body
        private, public_key = new_key_pair(call, spec)
        private_key = private.der
    backing = backing_key_for(
        call, call.caller.account, body.key_id, spec=spec.name, usage=body.key_usage, private_key=private_key
    )
    return replace(body, backing=backing, public_key=public_key)


def _kind(request: wire.CreateKeyRequest) -> tuple[KeySpec, str]:
    """Returns the new key's spec and usage. Raises KmsError if the request's combination isn't supported."""
    if request.key_spec is not None and request.customer_master_key_spec is not None:
        raise ValidationException("You cannot specify KeySpec and CustomerMasterKeySpec in the same request")
    spec = request.key_spec or request.customer_master_key_spec or SYMMETRIC_DEFAULT
    if request.key_usage is None and spec != SYMMETRIC_DEFAULT:
        raise ValidationException(
            "You must specify a KeyUsage value for all KMS keys except for symmetric encryption keys."
        )
    usage = request.key_usage or ENCRYPT_DECRYPT
    known = limits.check_kind(spec, usage, is_imported=request.origin == EXTERNAL)
    _check_origin(request)
    if spec != SYMMETRIC_DEFAULT and request.custom_key_store_id is not None:
        raise UnsupportedOperationException(f"KeySpec {spec} is not supported in a custom key store")
    if request.multi_region and request.custom_key_store_id is not None:
        raise UnsupportedOperationException("Multi-Region keys are not supported in a custom key store")
    return known, usage


def _check_origin(request: wire.CreateKeyRequest) -> None:
    origin = request.origin or AWS_KMS
    in_store = origin in ("AWS_CLOUDHSM", "EXTERNAL_KEY_STORE")
    if in_store and request.custom_key_store_id is None:
        raise ValidationException(f"You must specify a CustomKeyStoreId when the Origin is {origin}")
    if (request.xks_key_id is None) == (origin == "EXTERNAL_KEY_STORE"):
        raise ValidationException("XksKeyId is required when the Origin is EXTERNAL_KEY_STORE, and not valid otherwise")
    if request.custom_key_store_id is not None:
        if not in_store:
            raise ValidationException(f"CustomKeyStoreId is not valid when the Origin is {origin}")
        if origin == AWS_CLOUDHSM:
            return
    if origin not in (AWS_KMS, EXTERNAL):
        raise UnsupportedOperationException(f"Origin {origin} is not supported")


def enable_key(call: Invocation, request: wire.EnableKeyRequest) -> EnableKey:
    return EnableKey(request.key_id)


def disable_key(call: Invocation, request: wire.DisableKeyRequest) -> DisableKey:
    return DisableKey(request.key_id)


def schedule_key_deletion(call: Invocation, request: wire.ScheduleKeyDeletionRequest) -> ScheduleKeyDeletion:
    days = request.pending_window_in_days
    if days is None:
        days = limits.DELETION_WINDOW_DAYS_DEFAULT
    limits.check_deletion_window(days)
    return ScheduleKeyDeletion(request.key_id, days)


def cancel_key_deletion(call: Invocation, request: wire.CancelKeyDeletionRequest) -> CancelKeyDeletion:
    return CancelKeyDeletion(request.key_id)


def update_key_description(call: Invocation, request: wire.UpdateKeyDescriptionRequest) -> UpdateKeyDescription:
    limits.check_description(request.description)
    return UpdateKeyDescription(request.key_id, request.description)


def describe_key(call: Invocation, request: wire.DescribeKeyRequest) -> wire.DescribeKeyResponse:
    """Describes a key. This is the only control-plane operation whose KeyId may be an alias."""
    key = call.resolve(request.key_id)
    call.check_state(key)
    metadata = key_metadata(key.record, call.node.region_record, call.node.view, call.node.consensus.cluster_time())
    return wire.DescribeKeyResponse(key_metadata=metadata)


def list_keys(call: Invocation, request: wire.ListKeysRequest) -> wire.ListKeysResponse:
    """Lists the account's own keys. Keys of other accounts are never listed, so only `ResourceOwners` SELF has any."""
    call.authorise()
    if request.resource_owners is not None and "SELF" not in request.resource_owners:
        return wire.ListKeysResponse(keys=(), truncated=False)
    listing = Listing("ListKeys", call.caller)
    after = position_of(call, listing, request.marker)
    limit = page_size(request.limit, limits.KEYS_PAGE_DEFAULT, limits.KEYS_PAGE_MAX)
    prefix = call.caller.account.encode()
    rows = call.node.view.scan(
        Table.ACCOUNT_KEYS,
        prefix=prefix,
        after=None if after is None else account_key_row(call.caller.account, KeyId(after)),
        limit=limit + 1,
    )
    key_ids = [row[len(prefix) :].decode() for row, _ in rows]
    page = page_of(call, listing, key_ids, limit, position=str)
    region = call.node.region_record
    entries = (wire.KeyListEntry(key_id=id_, key_arn=key_arn(region, call.caller.account, id_)) for id_ in page.entries)
    return wire.ListKeysResponse(keys=tuple(entries), next_marker=page.next_marker, truncated=page.truncated)


HANDLERS: Final[dict[str, Handler]] = {
    "CreateKey": create_key,
    "DescribeKey": describe_key,
    "ListKeys": list_keys,
    "EnableKey": enable_key,
    "DisableKey": disable_key,
    "ScheduleKeyDeletion": schedule_key_deletion,
    "CancelKeyDeletion": cancel_key_deletion,
    "UpdateKeyDescription": update_key_description,
}
