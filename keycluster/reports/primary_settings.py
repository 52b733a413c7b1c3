"""The settings that a new replica takes over from its primary. ReplicateKey itself copies none, as in AWS."""

import json
import re
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Final

from keycluster.client.key_client import RegionOperations
from keycluster.cluster.wire.policy_statements import listed, statements_of
from keycluster.reports.last_use import if_allowed

_UNIQUE_ID: Final = re.compile(r'"(aida|aroa)[a-z0-9]{12,}')


@dataclass(frozen=True, slots=True)
class PrimarySettings:
    """Each setting is None if the caller may not read it."""

    policy: str | None
    tags: dict[str, str] | None
    description: str | None
    arn: str | None


async def read_primary(client: RegionOperations, key: str) -> PrimarySettings:
    policy = await if_allowed(client.get_key_policy(key_id=key))
    tags = await if_allowed(client.list_resource_tags(key_id=key))
    described = await if_allowed(client.describe_key(key_id=key))
    return PrimarySettings(
        policy.policy if policy else None,
        {tag.tag_key: tag.tag_value for tag in tags.tags} if tags else None,
        described.key_metadata.description if described else None,
        described.key_metadata.arn if described else None,
    )


def why_not_copyable(policy: str, *, home: str, region: str) -> str | None:
    """Returns the reason why a Deny of a stored key policy in `home` would mean something else in `region`."""
    for statement in statements_of(policy):
        if statement["Effect"] != "Deny":
            continue
        condition = json.dumps(statement.get("Condition", {})).lower()
        if not any(fnmatchcase(region, _region_in(each)) for each in listed(statement.get("Resource", "*"))):
            return f"a Deny in the primary's policy has no Resource in {region}"
        if _names(condition, home) and not _names(condition, region):
            return f"a Deny in the primary's policy has a condition on {home}, but not on {region}"
        if _UNIQUE_ID.search(condition):
            return f"a Deny in the primary's policy names a user's or role's unique id, which differs in {region}"
        if '"kms:resourcealiases"' in condition:
            return "a Deny in the primary's policy tests the key's aliases, which a replica doesn't get"
    return None


def _names(text: str, region: str) -> bool:
    return re.search(rf"(?<![\w-]){re.escape(region)}(?![\w-])", text) is not None


def _region_in(resource: str) -> str:
    parts = resource.split(":")
    return parts[3] if len(parts) > 3 else "*"
