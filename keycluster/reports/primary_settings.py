"""The settings that a new replica takes over from its primary. ReplicateKey itself copies none, as in AWS."""

import json
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any

from keycluster.client.key_client import KeyClient
from keycluster.reports.last_use import if_allowed


@dataclass(frozen=True, slots=True)
class PrimarySettings:
    """Each setting is None if the caller may not read it."""

    policy: str | None
    tags: dict[str, str] | None
    description: str | None
    arn: str | None


async def read_primary(client: KeyClient, key: str) -> PrimarySettings:
    policy = await if_allowed(client.get_key_policy(key_id=key))
    tags = await if_allowed(client.list_resource_tags(key_id=key))
    described = await if_allowed(client.describe_key(key_id=key))
    return PrimarySettings(
        policy.policy if policy else None,
        {tag.tag_key: tag.tag_value for tag in tags.tags} if tags else None,
        described.key_metadata.description if described else None,
        described.key_metadata.arn if described else None,
    )


def has_regional_deny(policy: str, region: str) -> bool:
    """Whether a stored key policy has a Deny whose `Resource` would match no replica in `region`."""
    return any(
        statement["Effect"] == "Deny"
        and not any(fnmatchcase(region, _region_in(each)) for each in _listed(statement.get("Resource", "*")))
        for statement in _listed(json.loads(policy)["Statement"])
    )


def _region_in(resource: str) -> str:
    parts = resource.split(":")
    return parts[3] if len(parts) > 3 else "*"


def _listed(element: Any) -> list[Any]:
    return element if isinstance(element, list) else [element]
