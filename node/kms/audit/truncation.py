"""Bounds the size of audit records. A caller without any permission can send 256 KiB with each request."""

from collections.abc import Mapping
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from keycluster.cluster.schema.commands import COMMAND_BYTES_MAX
from keycluster.cluster.schema.operation import Plane
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.node.kms.audit.record import AuditRecord

WHOLE_BYTES_MAX: Final = 3_072
"""A record whose spooled size is at most this is never truncated."""
FAILED_PARAMETER_BYTES_MAX: Final = 512
MESSAGE_BYTES_MAX: Final = 1_024
READ_PARAMETER_BYTES_MAX: Final = 10_240
"""Limit for a parameter of a read or key use. It exceeds the largest valid encryption context."""
WRITE_PARAMETER_BYTES_MAX: Final = COMMAND_BYTES_MAX
"""Any parameter that fits in a command is recorded in full, because a restore replays revocations from their records.
"""
ELLIPSIS: Final = "…"
_ENTRY_BYTES_MIN: Final = 16

_ENCODER: Final = msgspec.msgpack.Encoder()


def truncate(record: AuditRecord) -> AuditRecord:
    """Truncates the parameters and the error message that exceed their limits, and lists them in `truncated`."""
    operation = OPERATIONS.get(record.operation)
    names = () if operation is None else operation.recorded
    if record.error:
        limit = FAILED_PARAMETER_BYTES_MAX
    elif operation is not None and operation.plane in (Plane.DATA, Plane.READ):
        limit = READ_PARAMETER_BYTES_MAX
    else:
        limit = WRITE_PARAMETER_BYTES_MAX
    parameters, message, truncated = list(record.parameters), record.message, []
    for place, (name, value) in enumerate(zip(names, record.parameters, strict=False)):
        if _size(value) > limit:
            parameters[place] = _cut(value, limit)
            truncated.append(f"request_parameters.{name}")
    if _size(message) > MESSAGE_BYTES_MAX:
        message = _cut(message, MESSAGE_BYTES_MAX)
        truncated.append("error_message")
    return replace(record, parameters=tuple(parameters), message=message, truncated=tuple(truncated))


def _size(value: Any) -> int:
    return len(_ENCODER.encode(value))


def _cut(value: Any, limit: int) -> Any:
    """Truncates a value to about `limit` bytes. Strings, lists and maps keep their type."""
    if isinstance(value, str):
        start = value[: limit + 1].encode()
        return value if len(start) <= limit else start[:limit].decode(errors="ignore") + ELLIPSIS
    if isinstance(value, msgspec.Struct):
        fields = zip(value.__struct_encode_fields__, msgspec.structs.astuple(value), strict=True)
        value = {name: field for name, field in fields if field is not None}
    if isinstance(value, Mapping):
        pairs = {}
        for name, entry in value.items():
            if limit < _ENTRY_BYTES_MIN:
                break
            short = _cut(name, limit // 2)
            pairs[short] = _cut(entry, limit - _size(short))
            limit -= max(_size(short) + _size(pairs[short]), _ENTRY_BYTES_MIN)
        return pairs
    if isinstance(value, list | tuple):
        entries = []
        for entry in value:
            if limit < _ENTRY_BYTES_MIN:
                break
            entries.append(_cut(entry, limit))
            limit -= max(_size(entries[-1]), _ENTRY_BYTES_MIN)
        return entries
    return value
