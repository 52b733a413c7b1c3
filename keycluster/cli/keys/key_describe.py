"""`keycluster key describe`: a key's metadata, aliases, tags, rotation, materials, grants and last use.

Each part is a request with its own permission. A part that the caller may not see is marked, and the rest is shown.

The requests are DescribeKey, ListAliases, ListResourceTags, GetKeyRotationStatus, ListGrants (without --json, only the
first page) and GetKeyLastUsage.
"""

import argparse
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

lazy from msgspec.structs import replace

import keycluster
from keycluster.cli.common.completeness import require_complete
from keycluster.cli.common.connection import with_client
from keycluster.cli.common.key_kinds import EXTERNAL, algorithms_of, expiry_of
from keycluster.cli.common.key_names import all_aliases
from keycluster.cli.common.output import Output, when
from keycluster.cli.keys.key_materials import DISABLED_CURRENT_TEXT, has_disabled_current
from keycluster.cluster.key_specs import SYMMETRIC_DEFAULT

if TYPE_CHECKING:  # A dataclass evaluates its fields' annotations, which would trigger a lazy import.
    from keycluster import KeyClient, Tag
    from keycluster.cluster.wire import operations as wire
    from keycluster.cluster.wire.key_materials import ListKeyMaterialsResponse

GRANTS_MAX: Final = 100
"""The table counts only one page, because a key may have 50,000 grants."""
GRANT_LINES_MAX: Final = 10
_INAPPLICABLE: Final = ("UnsupportedOperationException", "KMSInvalidStateException")
"""The errors for a part that this type of key, or a key in this state, doesn't have."""
_OWNER_ONLY: Final = ("Aliases", "Tags", "Materials", "LastUsage")
"""No policy can let another account read these parts, so its description is complete without them."""


@dataclass(frozen=True, slots=True)
class _Part:
    label: str
    json_key: str
    action: str
    fetch: Callable[[KeyClient, str], Awaitable[Any]]
    lines: Callable[[Any], Sequence[str]]


def describe(options: argparse.Namespace, output: Output) -> None:
    found: dict[str, Any] = {}
    errors: dict[str, str] = {}
    withheld: list[str] = []

    async def act(client: KeyClient) -> wire.KeyMetadata:
        key = (await client.describe_key(key_id=options.key)).key_metadata
        for part in () if options.brief else _parts_of(key):
            try:
                fetch = _all_grants if output.json and part.json_key == "Grants" else part.fetch
                found[part.json_key] = await fetch(client, key.arn or key.key_id)
            except keycluster.errors.KmsError as refusal:
                errors[part.json_key] = refusal.code
        denied = [name for name in _OWNER_ONLY if errors.get(name) == "AccessDeniedException"]
        if denied and (await client.sts.get_caller_identity()).account != key.aws_account_id:
            withheld.extend(denied)
        return key

    key = with_client(options, act)
    rows = list(_metadata_rows(key))
    for part in () if options.brief else _parts_of(key):
        code = errors.get(part.json_key)
        if code is None:
            lines = part.lines(found[part.json_key]) or ["-"]
        elif part.json_key in withheld:
            lines = ["? (only for the key's account)"]
        else:
            lines = [f"? (needs {part.action})" if code == "AccessDeniedException" else f"? ({code})"]
        rows += [["" if number else part.label, line] for number, line in enumerate(lines)]
    if (grants := found.get("Grants")) is not None:
        found |= {"Grants": grants.grants, "GrantsTruncated": grants.truncated}
    output.table(["", ""], rows, value={"KeyMetadata": key, **found, **({"Errors": errors} if errors else {})})
    missing = {name: code for name, code in errors.items() if code not in _INAPPLICABLE and name not in withheld}
    require_complete(f"{name} can't be read: {code}" for name, code in missing.items())


def _parts_of(key: wire.KeyMetadata) -> list[_Part]:
    return [part for part in _PARTS if part.json_key != "Materials" or key.key_spec == SYMMETRIC_DEFAULT]


def _metadata_rows(key: wire.KeyMetadata) -> Iterator[list[str]]:
    yield ["id", key.key_id]
    yield ["ARN", key.arn or "-"]
    yield ["state", key.key_state or "-"]
    yield ["description", key.description or "-"]
    yield ["spec", f"{key.key_spec}, {key.key_usage}"]
    yield ["algorithms", ", ".join(algorithms_of(key)) or "-"]
    yield ["origin", key.origin]
    if key.custom_key_store_id is not None:
        yield ["key store", key.custom_key_store_id]
    if (regions := key.multi_region_configuration) is not None and regions.primary_key is not None:
        yield ["multi-Region", (regions.multi_region_key_type or "-").lower()]
        yield ["primary in", regions.primary_key.region or "-"]
        yield ["replicas in", ", ".join(replica.region or "-" for replica in regions.replica_keys or ()) or "-"]
    yield ["created", when(key.creation_date)]
    if key.origin == EXTERNAL:
        yield ["expires", expiry_of(key)]
    if key.deletion_date is not None:
        yield ["deleted at", when(key.deletion_date)]
    elif key.pending_deletion_window_in_days is not None:
        yield ["deleted at", f"{key.pending_deletion_window_in_days} days after its last replica"]


async def _aliases(client: KeyClient, arn: str) -> list[str]:
    return [alias.alias_name for alias in await all_aliases(client, arn)]


async def _tags(client: KeyClient, arn: str) -> tuple[Tag, ...]:
    return (await client.list_resource_tags(key_id=arn)).tags  # One page holds the maximum of 50 tags.


async def _all_grants(client: KeyClient, arn: str) -> wire.ListGrantsResponse:
    pages = [page async for page in client.paginate(client.list_grants, key_id=arn, limit=GRANTS_MAX)]
    return replace(pages[-1], grants=tuple(grant for page in pages for grant in page.grants))


def _rotation_lines(status: wire.GetKeyRotationStatusResponse) -> list[str]:
    started = status.on_demand_rotation_start_date
    waiting = [] if started is None else [f"waiting for replicas since {when(started)}"]
    if not status.key_rotation_enabled:
        return ["off", *waiting]
    return [f"every {status.rotation_period_in_days} days, next at {when(status.next_rotation_date)}", *waiting]


def _material_lines(listed: ListKeyMaterialsResponse) -> list[str]:
    disabled = sum(one.disabled_date is not None for one in listed.materials)
    count = f"{len(listed.materials)}" + f", {disabled} disabled: see `keycluster key rotations`" * bool(disabled)
    return [count, *[DISABLED_CURRENT_TEXT] * has_disabled_current(listed)]


def _grant_lines(page: wire.ListGrantsResponse) -> list[str]:
    lines = [f"{grant.grantee_principal}: {', '.join(grant.operations)}" for grant in page.grants[:GRANT_LINES_MAX]]
    if len(page.grants) > GRANT_LINES_MAX:
        count = f"{'over ' if page.truncated else ''}{len(page.grants) - GRANT_LINES_MAX}"
        lines.append(f"and {count} more: see `keycluster grant list`")
    return lines


def _last_use_lines(usage: wire.GetKeyLastUsageResponse) -> list[str]:
    last = usage.key_last_usage
    if last is None or last.timestamp is None:
        return [f"none since {when(usage.tracking_start_date or usage.key_creation_date)}"]
    return [f"{when(last.timestamp)}, {last.operation}"]


_PARTS: Final = (
    _Part("aliases", "Aliases", "kms:ListAliases", _aliases, list),
    _Part("tags", "Tags", "kms:ListResourceTags", _tags, lambda tags: [f"{t.tag_key}={t.tag_value}" for t in tags]),
    _Part(
        "rotation",
        "Rotation",
        "kms:GetKeyRotationStatus",
        lambda client, arn: client.get_key_rotation_status(key_id=arn),
        _rotation_lines,
    ),
    _Part(
        "materials",
        "Materials",
        "kms:ListKeyRotations",
        lambda client, arn: client.list_key_materials(key_id=arn),
        _material_lines,
    ),
    _Part(
        "grants",
        "Grants",
        "kms:ListGrants",
        lambda client, arn: client.list_grants(key_id=arn, limit=GRANTS_MAX),
        _grant_lines,
    ),
    _Part(
        "last use",
        "LastUsage",
        "kms:GetKeyLastUsage",
        lambda client, arn: client.get_key_last_usage(key_id=arn),
        _last_use_lines,
    ),
)
