"""Control-plane writes: each handler returns the body of a command, and applying the command gives the response.

Handlers reject requests that are invalid regardless of the state, before anything reaches the log: invalid windows,
tags and policies, and features that this region doesn't support. Everything that depends on state is left to `apply`,
which authorises and decides in log order. Ids, backing keys and nonces are generated here, so that `apply` is
deterministic.
"""

import uuid

from msgspec.structs import replace

from keycluster.cluster.authorisation.policy import POLICIES_SINCE, POLICY_NAME, check_policy
from keycluster.cluster.authorisation.resolve import resolve
from keycluster.cluster.authorisation.stored_policies import is_cheap_to_read, read_new_policy
from keycluster.cluster.key_specs import ENCRYPT_DECRYPT, SYMMETRIC_DEFAULT, KeySpec
from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.policies.budget import SERVING
from keycluster.cluster.schema import commands, limits
from keycluster.cluster.schema.command_parts import NO_BACKING_KEY, NewBackingKey
from keycluster.cluster.schema.key_stores import AWS_CLOUDHSM
from keycluster.cluster.schema.multi_region import LINEAGE_BYTES
from keycluster.cluster.schema.multi_region_commands import ReplicateKey, UpdatePrimaryRegion
from keycluster.cluster.schema.records import AWS_KMS, EXTERNAL
from keycluster.cluster.types import MILLISECOND, AccountId, KeyId
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import (
    KmsError,
    NotAuthorizedException,
    TagException,
    UnsupportedOperationException,
    ValidationException,
)
from keycluster.node.backing_keys import new_backing_key
from keycluster.node.operations.framework.invocation import Invocation
from keycluster.node.operations.framework.key_store_request import KeyStoreRequest
from keycluster.node.operations.framework.slow import Cost, in_thread, new_key_pair
from keycluster.node.operations.handlers.store_writes import create_key_in_store


def create_key(call: Invocation, request: wire.CreateKeyRequest) -> commands.CreateKey | KeyStoreRequest:
    spec, usage = _kind(request)
    limits.check_description(request.description or "")
    tags = _tags(request.tags or ())
    if request.policy is not None:
        _check_policy(call, request.policy)
    bypasses = _bypasses(call, request.bypass_policy_lockout_safety_check)
    key_id = _new_key_id(call)
    if request.multi_region:
        key_id = KeyId(f"mrk-{key_id.replace('-', '')}")
    body = commands.CreateKey(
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
    """Generates a UUID. From region version 3 on, it begins with the low 16 bits of the time in milliseconds.

    The rows of concurrently created keys then share database pages. The prefix repeats every 66 seconds, so ids remain
    evenly distributed and don't reveal a key's age.
    """
    content, now = call.node.entropy.random_bytes(16), call.node.consensus.cluster_time()
    if now is not None and call.node.region_record.version >= 3:
        content = (now // MILLISECOND % 2**16).to_bytes(2, "big") + content[2:]
    return KeyId(str(uuid.UUID(bytes=content, version=4)))


def _may_create(call: Invocation, body: commands.CreateKey) -> bool:
    """Whether this node's state allows the caller to create the key. This is only a precheck: `apply` makes the final
    decision."""
    try:
        call.node.authoriser.check_command(call.caller, call.operation.action, None, body)
    except KmsError:
        return False
    return True


def _with_material(call: Invocation, body: commands.CreateKey, spec: KeySpec) -> commands.CreateKey:
    """Adds new key material to the command.

    No key pair is generated for a caller that seems unauthorised. `apply` then returns the denial, or asks for a retry.
    """
    private_key = public_key = b""
    if spec.is_pair:
        commands.check_version(body, call.node.region_record.version)
        if not _may_create(call, body):
            return body
        private, public_key = new_key_pair(call, spec)
        private_key = private.der
    backing = _new_backing_key(
        call, call.caller.account, body.key_id, spec=spec.name, usage=body.key_usage, private_key=private_key
    )
    return replace(body, backing=backing, public_key=public_key)


def _check_policy(call: Invocation, policy: str) -> None:
    """Raises the errors that `apply` would raise for a policy, as far as they don't depend on the state."""
    region = call.node.region_record
    if region.version < POLICIES_SINCE:
        check_policy(policy, call.caller.account, region.partition)
    elif not call.computed:  # Otherwise an earlier run of the handler has checked it.

        def read() -> None:
            read_new_policy(policy, PolicyKind.KEY, SERVING.version)

        if is_cheap_to_read(policy):
            read()
        else:
            in_thread(call, "policy", Cost.POLICIES, read)


def _bypasses(call: Invocation, asked: bool | None) -> bool:
    """Returns the command's BypassPolicyLockoutSafetyCheck flag. Always False in region version 1, whose policies can't
    lock anybody out."""
    return bool(asked) and call.node.region_record.version >= POLICIES_SINCE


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


def enable_key(call: Invocation, request: wire.EnableKeyRequest) -> commands.EnableKey:
    return commands.EnableKey(request.key_id)


def disable_key(call: Invocation, request: wire.DisableKeyRequest) -> commands.DisableKey:
    return commands.DisableKey(request.key_id)


def schedule_key_deletion(call: Invocation, request: wire.ScheduleKeyDeletionRequest) -> commands.ScheduleKeyDeletion:
    days = request.pending_window_in_days
    if days is None:
        days = limits.DELETION_WINDOW_DAYS_DEFAULT
    limits.check_deletion_window(days)
    return commands.ScheduleKeyDeletion(request.key_id, days)


def cancel_key_deletion(call: Invocation, request: wire.CancelKeyDeletionRequest) -> commands.CancelKeyDeletion:
    return commands.CancelKeyDeletion(request.key_id)


def update_key_description(
    call: Invocation, request: wire.UpdateKeyDescriptionRequest
) -> commands.UpdateKeyDescription:
    limits.check_description(request.description)
    return commands.UpdateKeyDescription(request.key_id, request.description)


def create_alias(call: Invocation, request: wire.CreateAliasRequest) -> commands.CreateAlias:
    limits.check_alias_name(request.alias_name)
    if request.alias_name.startswith(limits.RESERVED_ALIAS_PREFIX):
        raise NotAuthorizedException(reason=f"Names that begin with {limits.RESERVED_ALIAS_PREFIX} are reserved.")
    return commands.CreateAlias(request.alias_name, request.target_key_id)


def update_alias(call: Invocation, request: wire.UpdateAliasRequest) -> commands.UpdateAlias:
    limits.check_alias_name(request.alias_name)
    return commands.UpdateAlias(request.alias_name, request.target_key_id)


def delete_alias(call: Invocation, request: wire.DeleteAliasRequest) -> commands.DeleteAlias:
    limits.check_alias_name(request.alias_name)
    return commands.DeleteAlias(request.alias_name)


def tag_resource(call: Invocation, request: wire.TagResourceRequest) -> commands.TagResource:
    return commands.TagResource(request.key_id, _tags(request.tags))


def untag_resource(call: Invocation, request: wire.UntagResourceRequest) -> commands.UntagResource:
    limits.check_tag_keys(request.tag_keys)
    return commands.UntagResource(request.key_id, request.tag_keys)


def put_key_policy(call: Invocation, request: wire.PutKeyPolicyRequest) -> commands.PutKeyPolicy:
    if request.policy_name not in (None, POLICY_NAME):
        raise ValidationException("Invalid policy name", reason=f"The only name is {POLICY_NAME}.")
    _check_policy(call, request.policy)
    bypasses = _bypasses(call, request.bypass_policy_lockout_safety_check)
    return commands.PutKeyPolicy(request.key_id, request.policy, bypasses)


def enable_key_rotation(call: Invocation, request: wire.EnableKeyRotationRequest) -> commands.EnableKeyRotation:
    days = request.rotation_period_in_days
    if days is None:
        days = limits.ROTATION_PERIOD_DAYS_DEFAULT
    limits.check_rotation_period(days)
    return commands.EnableKeyRotation(request.key_id, days)


def disable_key_rotation(call: Invocation, request: wire.DisableKeyRotationRequest) -> commands.DisableKeyRotation:
    return commands.DisableKeyRotation(request.key_id)


def rotate_key_on_demand(call: Invocation, request: wire.RotateKeyOnDemandRequest) -> commands.RotateKeyOnDemand:
    """Generates the new backing key. Its sealed form (the key token) is bound to fields of the KMS key, so the KMS key
    is looked up here.

    If the lookup fails, the command is proposed without a token, because a node without a lease may not know the key
    yet. `apply` then rejects the command with the right error, or with one that asks the caller to retry.
    """
    try:
        key = resolve(
            call.node.view,
            request.key_id,
            call.caller,
            call.node.region_record,
            action=call.operation.action,
            aliases=False,
        )
    except KmsError:
        return commands.RotateKeyOnDemand(request.key_id, None)
    backing = _new_backing_key(call, key.account, key.key_id)  # `apply` rotates only symmetric encryption keys.
    return commands.RotateKeyOnDemand(request.key_id, backing)


def replicate_key(call: Invocation, request: wire.ReplicateKeyRequest) -> ReplicateKey:
    limits.check_description(request.description or "")
    tags = _tags(request.tags or ())
    if request.policy is not None:
        _check_policy(call, request.policy)
    bypasses = bool(request.bypass_policy_lockout_safety_check)
    return ReplicateKey(
        request.key_id,
        request.replica_region,
        request.description or "",
        request.policy,
        tags,
        bypasses,
        call.request_id,
    )


def update_primary_region(call: Invocation, request: wire.UpdatePrimaryRegionRequest) -> UpdatePrimaryRegion:
    return UpdatePrimaryRegion(request.key_id, request.primary_region, call.request_id)


def _new_backing_key(
    call: Invocation,
    account: AccountId,
    key_id: KeyId,
    *,
    spec: str = SYMMETRIC_DEFAULT,
    usage: str = ENCRYPT_DECRYPT,
    private_key: bytes = b"",
) -> NewBackingKey:
    node = call.node
    return new_backing_key(
        keyring=node.keyring,
        generation=node.region_record.generation,
        entropy=node.entropy,
        account=account,
        key_id=key_id,
        spec=spec,
        usage=usage,
        private_key=private_key,
    )


def _tags(tags: tuple[wire.Tag, ...]) -> tuple[tuple[str, str], ...]:
    pairs = tuple((tag.tag_key, tag.tag_value) for tag in tags)
    if len(pairs) > limits.TAGS_PER_KEY_MAX:
        raise TagException("Too many tags", reason=f"A key has at most {limits.TAGS_PER_KEY_MAX}.")
    limits.check_tags(pairs)
    return pairs
