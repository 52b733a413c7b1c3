"""Derives the IAM resources that a record names, and matches them against a filter (`schema/audit/iam_fields.py`)."""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from keycluster.cluster.schema.audit.iam_fields import (
    ACCESS_KEY,
    GROUP,
    INSTANCE_PROFILE,
    POLICY,
    PROVIDER,
    RESOURCE_FIELDS,
    ROLE,
    USER,
)
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.node.kms.audit.cloudtrail import KMS
from keycluster.trail.reading.events import Entity, Event
from keycluster.trail.reading.filters import ACCESS_KEY_ID, NeverMatches, quoted

_TYPES: Final = {
    "user": USER,
    "group": GROUP,
    "role": ROLE,
    "policy": POLICY,
    "oidc-provider": PROVIDER,
    "instance-profile": INSTANCE_PROFILE,
}
_NAME: Final = re.compile(
    rf"(?:arn:aws[a-z-]*:iam::([0-9]{{12}}|aws):)?({'|'.join(_TYPES)})/(\S*[^\s/])", re.IGNORECASE
)
_ABOUT_CALLER: Final = frozenset(name for name, one in OPERATIONS.items() if "user_name" in one.recorded)
"""Without a `UserName`, these operations are about the calling user."""


class IamResource(NamedTuple):
    type: str
    name: str
    """Without a path. An access key's id, or a provider's URL without its scheme."""
    account: str = ""
    """Empty for an inline policy, and in a filter for any account."""
    arn: str = ""
    unique_id: str = ""

    def includes(self, other: IamResource) -> bool:
        """Whether `other` matches this filter. IAM's names are case-insensitive."""
        is_same_name = (self.type, self.name.lower()) == (other.type, other.name.lower())
        return is_same_name and self.account in ("", other.account)


def parse_resource(text: str, unique_id: str = "") -> IamResource | None:
    """Parses an IAM ARN, or its last part, such as `user/alice`."""
    found = _NAME.fullmatch(text)
    if found is None:
        return None
    kind = _TYPES.get(found[2].lower(), "")
    name = found[3] if kind == PROVIDER else found[3].rpartition("/")[2]
    return IamResource(kind, name, found[1] or "", text if found[1] else "", unique_id)


def resource_named(text: str) -> IamResource:
    """Parses a filter. Raises `NeverMatches`."""
    if ACCESS_KEY_ID.fullmatch(text):
        return IamResource(ACCESS_KEY, text)
    if (resource := parse_resource(text)) is None:
        raise NeverMatches(
            f"{quoted(text)} names no IAM resource: it is user/NAME, group/NAME, role/NAME, policy/NAME, "
            "instance-profile/NAME, oidc-provider/HOST, the ARN of one of these, or an access key id"
        )
    return resource


def iam_resources(event: Event) -> list[IamResource]:
    """Returns the resources in the order of `RESOURCE_FIELDS`. One may appear twice: by its name, and with its ARN."""
    if event.event_source == KMS:
        return []
    return [resource for resource in (*_in_request(event), *_in_outcome(event)) if resource and resource.name]


def _in_request(event: Event) -> Iterator[IamResource | None]:
    who, asked = event.user_identity, event.request_parameters
    if who.type == "IAMUser" and event.operation in _ABOUT_CALLER and not (asked and asked.user_name):
        yield parse_resource(who.arn, who.unique_id)
    for field, kind in RESOURCE_FIELDS.items():
        value = getattr(asked, field, None)
        if isinstance(value, list):
            yield from (parse_resource(str(entry.get("arn"))) for entry in value)
        elif value and value.startswith("arn:"):
            yield parse_resource(value)
        elif value:
            is_inline = kind == POLICY and event.event_name != "CreatePolicy"
            yield IamResource(kind, value.removeprefix("https://").rstrip("/"), "" if is_inline else who.account_id)


def _in_outcome(event: Event) -> Iterator[IamResource | None]:
    yield from (parse_resource(one.arn, one.id) for one in event.chain.unique_ids)
    yield from (parse_resource(one.arn) for one in event.resources or ())
    if (response := event.response_elements) is None:
        return
    for entity in (response.user, response.group, response.policy):
        if isinstance(entity, Entity):
            yield parse_resource(entity.arn, entity.user_id or entity.group_id)
    for holder in (response.access_key, response.credentials, response):
        if holder is not None:
            yield IamResource(ACCESS_KEY, holder.access_key_id or "", event.recipient_account_id)
