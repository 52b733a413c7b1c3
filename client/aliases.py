"""Resolves aliases for the operations in which AWS accepts only a key's id or ARN."""

from typing import Final

import anyio
import msgspec

from keycluster.client.calls import Operation
from keycluster.client.errors import AccessDeniedException
from keycluster.client.operations import Operations
from keycluster.client.related_keys import is_alias
from keycluster.cluster.wire.operations import Shape

ALIASES_PER_PAGE: Final = 100  # The maximum page size of ListAliases.
PERMISSIONS_TEXT: Final = (
    "looking up an alias needs kms:DescribeKey or kms:ListAliases; the key's id or ARN needs neither"
)


def needs_lookup[R](operation: Operation[R], request: Shape) -> bool:
    key = getattr(request, operation.id_field)
    return isinstance(key, str) and is_alias(key)


async def call_with_alias[R](client: Operations, operation: Operation[R], request: Shape, timeout: float) -> R:
    """Looks the alias up once, so that all attempts act on the same key. `timeout` covers both steps."""
    deadline = anyio.current_time() + timeout
    arn = await resolve_alias(client, getattr(request, operation.id_field), timeout=timeout)
    request = msgspec.structs.replace(request, **{operation.id_field: arn})
    return await client._call(operation, request, deadline - anyio.current_time())


async def resolve_alias(client: Operations, alias: str, *, timeout: float | None = None) -> str:
    """Returns the ARN of the key that an alias or alias ARN names. Raises KmsError or `KeyClientError`."""
    deadline = None if timeout is None else anyio.current_time() + timeout
    try:
        metadata = (await client.describe_key(key_id=alias, timeout=timeout)).key_metadata
    except AccessDeniedException as denied:
        try:
            arn = await _find_in_list(client, alias, deadline)
        except AccessDeniedException:
            arn = None
        if arn is None:
            denied.add_note(PERMISSIONS_TEXT)
            raise denied from None
        return arn
    return metadata.arn or metadata.key_id


async def _find_in_list(client: Operations, alias: str, deadline: float | None) -> str | None:
    marker = None
    while True:
        timeout = None if deadline is None else deadline - anyio.current_time()
        page = await client.list_aliases(limit=ALIASES_PER_PAGE, marker=marker, timeout=timeout)
        for entry in page.aliases:
            if alias in (entry.alias_name, entry.alias_arn) and entry.target_key_id is not None:
                return f"{entry.alias_arn.partition(':alias/')[0]}:key/{entry.target_key_id}"
        if (marker := page.next_marker) is None:
            return None
