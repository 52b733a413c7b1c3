"""Extracts the parameters and response fields for a write's audit record.

The node that responds has the request. A node that records the write from the journal has only the command, whose
fields have different names. Both records must contain enough to repeat the write, and no secrets.
"""

from base64 import urlsafe_b64decode
from collections.abc import Callable, Mapping
from hashlib import sha256
from typing import Any, Final

import msgspec

from keycluster.cluster.schema import (
    commands,
    iam_commands,
    identity_commands,
    import_commands,
    issuer_commands,
    key_store_commands,
    link_commands,
    rotation_commands,
)
from keycluster.cluster.schema import service_commands as services
from keycluster.cluster.schema.commands import Command, CommandBody
from keycluster.cluster.schema.identities import IssuerRecord
from keycluster.cluster.schema.issuers import fingerprint
from keycluster.cluster.schema.operations import OPERATIONS, Operation, Plane
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.shape import GRANT_TOKENS, SECRET_TEXTS
from keycluster.node.audit.cloudtrail import precise_time
from keycluster.node.identity.issuer_description import describe_issuer

_EVENT_NAMES: Final = {
    "CompleteKeyDeletion": "DeleteKey",
    "RotateKeyAutomatically": "RotateKey",
    "ReceiveKeyReport": "SynchronizeMultiRegionKey",  # Unless its response names another event (`replication.py`).
    "AdmitMember": "AdmitNode",
    "BeginRemoveMember": "RemoveNode",
}
"""Event names for the commands whose own names differ."""

_COMMAND_FIELDS: Final = {
    "key_id": "key",
    "target_key_id": "key",
    "alias_name": "alias",
    "pending_window_in_days": "window_days",
    "rotation_period_in_days": "period_days",
    "bypass_policy_lockout_safety_check": "bypasses_lockout_check",
    "node_id": "node",
    "custom_key_store_name": "name",
    "new_custom_key_store_name": "name",
    "cloud_hsm_cluster_id": "cluster_id",
    "user_name": "user",
    "role_name": "role",
    "group_name": "group",
    "policy_document": "document",
    "assume_role_policy_document": "trust_policy",
    "max_session_duration": "session_seconds_max",
    "role_session_name": "session",
    "duration_seconds": "seconds",
    "aws_service_name": "service",
    "open_id_connect_provider_arn": "provider",
}
"""Maps request fields to the command fields that have different names."""


def _tags(body: Any) -> list[dict[str, str]] | None:
    """Converts a command's tags to a request's. The fields are TagKey and TagValue in KMS, otherwise Key and Value."""
    prefix = "" if ":" in event_name(body) else "Tag"
    return [{f"{prefix}Key": key, f"{prefix}Value": value} for key, value in body.tags] or None


_CONVERTED: Final[dict[str, Callable[[Any], Any]]] = {
    "tags": _tags,
    "status": lambda body: "Active" if body.active else "Inactive",
    "replace": lambda body: bool(body.replaces),
    "token_id": lambda body: body.token_id.hex(),
    "external_id": lambda body: body.external_id or None,
}
"""Converters for request fields that have a different form in commands."""

_ASSUMING: Final = identity_commands.AssumeRole | identity_commands.AssumeRoleWithWebIdentity
_OF_SESSION: Final[dict[str, Callable[[Any], Any]]] = {
    "policy": lambda body: body.policy,
    "policy_arns": lambda body: [{"arn": arn} for arn in body.policy_arns],
    "principal_tags": lambda body: dict(body.tags),
    "transitive_tag_keys": lambda body: body.transitive_tag_keys,
    "incoming_transitive_tags": lambda body: dict(body.inherited_tags),
}
"""Converters for the session policies and tags in the commands that assume a role."""

_UNSHOWN: Final = frozenset(name.title().replace("_", "") for name in SECRET_TEXTS | GRANT_TOKENS)

OPERATOR_RESPONSES: Final[dict[str, tuple[str, ...]]] = {
    "CreateAccessKey": ("AccessKeyId", "Account"),
    "CreateScopedAccessKey": ("AccessKeyId", "Account", "Scope"),
    "CreateBackup": ("BackupId", "NodeId"),
    "DropReplica": ("KeyId",),
    "PromoteReplica": ("KeyId", "LostRegions", "UnlinkedRegions"),
    "RegisterService": ("Name", "Account"),
    "OfferRegionLink": ("Fingerprint",),
    "ReplayRevocation": ("Changed", "Resource"),
    "SetAccountQuota": ("Account", "KeysMax", "AliasesMax", "BytesMax"),
}
"""The fields of operator responses that records show. Others may be secret, such as a join token."""


def event_name(body: CommandBody) -> str:
    """Returns the name of a command's operation, or of its event if the region itself issues it."""
    name: str = getattr(body, "operation", type(body).__name__)
    return _EVENT_NAMES.get(name, name)


def parameters_of_command(body: CommandBody) -> tuple[Any, ...]:
    """Reconstructs `AuditRecord.parameters` from a command, with the request's defaults filled in."""
    operation = OPERATIONS.get(event_name(body))
    return () if operation is None else tuple(_field(body, name) for name in operation.recorded)


def with_implied(operation: Operation, parameters: tuple[Any, ...], body: CommandBody) -> tuple[Any, ...]:
    """Returns a request's parameters, with the values that it inherited or got by default taken from its command."""
    named = zip(operation.recorded, parameters, strict=True)
    return tuple((_field(body, name) or None) if value is None else value for name, value in named)


def _field(body: CommandBody, name: str) -> Any:
    if name in _OF_SESSION and isinstance(body, _ASSUMING):
        return _OF_SESSION[name](body) or None
    if name in _CONVERTED:
        return _CONVERTED[name](body)
    if name in ("account", "operator") and isinstance(body, commands.CreateAccessKey | commands.CreateScopedAccessKey):
        return getattr(body.access_key, name)
    return getattr(body, _COMMAND_FIELDS.get(name, name), getattr(body, name, None))


def shown_of_answer(operation: Operation, request: Any, response: Any, body: CommandBody | None) -> Any:
    """Returns `AuditRecord.shown` for a successful write or operator call."""
    if operation.plane is Plane.WRITE:
        fields = msgspec.to_builtins(response, builtin_types=(bytes,))
        return _public(operation, fields) | ({} if body is None else _effects(body))
    if operation.name == "SetRecoveryKey":
        return _recovery_key(request.public_key)
    if operation.name == "IssueJoinToken":
        return {"TokenId": _join_token_id(response.token), "Expires": response.expires}
    if operation.name == "RegisterIssuer":
        return _issuer(response)
    names = OPERATOR_RESPONSES.get(operation.name, ())
    fields = msgspec.to_builtins(response) if names else {}
    return {name: fields[name] for name in names if name in fields}


def shown_of_command(command: Command, response: bytes) -> dict[str, Any]:
    """Returns `AuditRecord.shown` for a journal entry. `response` is empty in rows from region version 2."""
    operation, shown = OPERATIONS.get(event_name(command.body)), _effects(command.body)
    if operation is not None and operation.plane is Plane.WRITE and response:
        return _public(operation, msgspec.msgpack.decode(response) or {}) | shown
    if isinstance(command.body, commands.RecoverAccessKey):
        shown["NodeId"] = command.caller.source
    return shown


def _public(operation: Operation, response: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the response without secrets. As in AWS, none of GetParametersForImport's is shown: it is an import
    token."""
    return {} if operation.name == "GetParametersForImport" else _without_secrets(response)


def _without_secrets(fields: Mapping[str, Any]) -> dict[str, Any]:
    kept = ((name, value) for name, value in fields.items() if name not in _UNSHOWN)
    return {name: _without_secrets(value) if isinstance(value, Mapping) else value for name, value in kept}


def _effects(body: CommandBody) -> dict[str, Any]:
    """Describes a command's effects beyond the parameters and response of a tenant's call."""
    describe = _EFFECTS.get(type(body))
    return {} if describe is None else describe(body)


def _access_key(body: Any) -> dict[str, Any]:
    return {"AccessKeyId": body.access_key.access_key_id, "Account": body.access_key.account}


def _join_token_id(token: str) -> str:
    """Returns the public id at the start of a join token (docs/formats.md), without the secret that follows."""
    return urlsafe_b64decode(token.partition(".")[2][:24])[: commands.TOKEN_ID_BYTES].hex()


def _member(body: Any) -> dict[str, Any]:
    return {"NodeId": body.member.node, "Az": body.member.az, "Role": body.member.wanted}


def _restore(body: commands.RestoreRegion) -> dict[str, Any]:
    backup_time = precise_time(body.backup_time) if body.backup_time else None
    return _member(body) | _access_key(body) | {"BackupTime": backup_time}


def _issuer(issuer: admin.Issuer) -> dict[str, Any]:
    keys = {"KeyIds": issuer.key_ids, "KeySha256": issuer.key_fingerprints}
    discovery = {} if issuer.discovery is None else {"Discovery": msgspec.to_builtins(issuer.discovery)}
    return {"Url": issuer.url, "Audiences": issuer.audiences} | keys | discovery


def _registered_issuer(body: identity_commands.RegisterIssuer) -> dict[str, Any]:
    return _issuer(describe_issuer(IssuerRecord(body.url, body.audiences, body.keys, ClusterTime(0)), body.discovery))


def _fetched_keys(body: issuer_commands.UpdateIssuerKeys) -> dict[str, Any]:
    return {"Url": body.url, "KeyIds": [key.key_id for key in body.keys], "KeySha256": [*map(fingerprint, body.keys)]}


def _linked_region(body: link_commands.UpdateLinkedRegion) -> dict[str, Any]:
    peer = body.peer
    reported = {"Accounts": peer.accounts, "Addresses": peer.addresses, "Incarnation": str(peer.incarnation)}
    return {"PeerRegion": body.peer_region, "PeerRegionId": peer.region_id} | reported


def _recovery_key(public_key: bytes) -> dict[str, Any]:
    return {"PublicKeySha256": sha256(public_key).hexdigest()}


def _expired_material(body: import_commands.DeleteExpiredKeyMaterial) -> dict[str, Any]:
    return {} if body.key_material_id is None else {"KeyMaterialId": body.key_material_id}


def _hsms(body: key_store_commands.RegisterHsmCluster) -> dict[str, Any]:
    return {"Hsms": [{"NodeId": hsm.node, "Az": hsm.az, "Address": hsm.address} for hsm in body.members]}


_EFFECTS: Final[dict[type[CommandBody], Callable[[Any], dict[str, Any]]]] = {
    commands.CreateAccessKey: _access_key,
    commands.CreateScopedAccessKey: lambda body: _access_key(body) | {"Scope": body.scope},
    commands.RecoverAccessKey: _access_key,
    commands.IssueJoinToken: lambda body: {"TokenId": body.token_id.hex()},
    commands.AdmitMember: lambda body: _member(body) | {"TokenId": body.token_id.hex()},
    commands.RestoreRegion: _restore,
    commands.RecoverRegion: lambda body: {"NodeId": body.node},
    commands.SetRecoveryKey: lambda body: _recovery_key(body.public_key),
    iam_commands.SetDefaultPolicyVersion: lambda body: {"PolicyDocument": body.document},
    iam_commands.UpdateUser: lambda body: {"UserId": body.unique_id},
    iam_commands.UpdateGroup: lambda body: {"GroupId": body.unique_id},
    import_commands.DeleteExpiredKeyMaterial: _expired_material,
    identity_commands.RegisterIssuer: _registered_issuer,
    issuer_commands.UpdateIssuerKeys: _fetched_keys,
    link_commands.ActivateRegionLink: lambda body: {"PeerRegion": body.peer_region},
    link_commands.UpdateLinkedRegion: _linked_region,
    services.RegisterService: lambda body: {"Name": body.name, "Account": body.account},
    key_store_commands.RegisterHsmCluster: _hsms,
    key_store_commands.UpdateCustomKeyStore: lambda body: {"PasswordChanged": body.password_sealed is not None},
    rotation_commands.ActivateDomainKey: lambda body: {"Generation": body.generation},
    rotation_commands.RetireDomainKey: lambda body: {"Generation": body.generation},
    rotation_commands.ActivateAuthorities: lambda body: {"Authorities": [new.name for new in body.authorities]},
}
