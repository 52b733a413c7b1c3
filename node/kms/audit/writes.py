"""Extracts the parameters and response fields for a write's audit record.

The node that responds has the request. A node that records the write from the journal has only the command, whose
fields have different names. Both records must contain enough to repeat the write, and no secrets.
"""

from base64 import urlsafe_b64decode
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from keycluster.cluster.schema.commands import Command, CommandBody
from keycluster.cluster.schema.iam.issuers import issuer_details
from keycluster.cluster.schema.operation import Operation, Plane
from keycluster.cluster.schema.operations import COMMANDS
from keycluster.cluster.schema.region.access_keys import RecoverAccessKey
from keycluster.cluster.schema.region.backups import recovery_key_details
from keycluster.cluster.schema.region.custody import RecoverQuorum
from keycluster.cluster.schema.region.members import TOKEN_ID_BYTES
from keycluster.cluster.wire.shape import GRANT_TOKENS, SECRET_TEXTS

_UNSHOWN: Final = frozenset(name.title().replace("_", "") for name in SECRET_TEXTS | GRANT_TOKENS)


def parameters_of_command(body: CommandBody) -> tuple[Any, ...]:
    """Reconstructs `AuditRecord.parameters` from a command, with the request's defaults filled in."""
    return tuple(recover(body) for recover in COMMANDS[type(body)].recorded.values())


def with_implied(parameters: tuple[Any, ...], body: CommandBody) -> tuple[Any, ...]:
    """Returns a request's parameters, with the values that it inherited or got by default taken from its command."""
    pairs = zip(parameters, COMMANDS[type(body)].recorded.values(), strict=True)
    return tuple((recover(body) or None) if value is None else value for value, recover in pairs)


def shown_of_answer(operation: Operation, request: Any, response: Any, body: CommandBody | None) -> Any:
    """Returns `AuditRecord.shown` for a successful write or operator call."""
    if operation.plane is Plane.WRITE:
        fields = msgspec.to_builtins(response, builtin_types=(bytes,))
        return _public(operation, fields) | ({} if body is None else COMMANDS[type(body)].details(body))
    if operation.name == "SetRecoveryKey":
        return recovery_key_details(request.public_key)
    if operation.name == "IssueJoinToken":
        return {"TokenId": _join_token_id(response.token), "Expires": response.expires}
    if operation.name == "RegisterIssuer":
        return issuer_details(response)
    if operation.name == "BindOperator":  # The whole binding would name its creator in a tenant's copy.
        return {"Binding": response.binding.name, "Account": response.binding.account}
    names = operation.shown
    fields = msgspec.to_builtins(response) if names else {}
    return {name: fields[name] for name in names if name in fields}


def shown_of_command(command: Command, response: bytes) -> dict[str, Any]:
    """Returns `AuditRecord.shown` for a journal entry. `response` is empty in rows from region version 2."""
    declared = COMMANDS[type(command.body)]
    operation, shown = declared.operation, declared.details(command.body)
    if operation is not None and operation.plane is Plane.WRITE and response:
        return _public(operation, msgspec.msgpack.decode(response) or {}) | shown
    if operation is not None and response and isinstance(fields := msgspec.msgpack.decode(response), dict):
        return {name: fields[name] for name in operation.shown if name in fields} | shown
    if isinstance(command.body, RecoverAccessKey | RecoverQuorum):
        shown["NodeId"] = command.caller.source
    if isinstance(command.body, RecoverAccessKey) and command.body.deactivates_others:
        shown |= msgspec.msgpack.decode(response)
    return shown


def _public(operation: Operation, response: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the response without secrets. As in AWS, none of GetParametersForImport's is shown: it is an import
    token."""
    return {} if operation.name == "GetParametersForImport" else _without_secrets(response)


def _without_secrets(fields: Mapping[str, Any]) -> dict[str, Any]:
    kept = ((name, value) for name, value in fields.items() if name not in _UNSHOWN)
    return {name: _without_secrets(value) if isinstance(value, Mapping) else value for name, value in kept}


def _join_token_id(token: str) -> str:
    """Returns the public id at the start of a join token (formats.md), without the secret that follows."""
    return urlsafe_b64decode(token.partition(".")[2][:24])[:TOKEN_ID_BYTES].hex()
