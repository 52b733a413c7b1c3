"""Extracts the keys, aliases and other resources that a call refers to from its request and response."""

from collections.abc import Iterable
from typing import Any

from keycluster.cluster.schema.iam.services import is_managed
from keycluster.cluster.schema.limits import ALIAS_PREFIX
from keycluster.cluster.types import SECOND
from keycluster.simulations.checkers.history import Call
from keycluster.simulations.faults import LEAPT_NS_MAX

_KEY_PREFIX = "key/"


def name_of(reference: str) -> str:
    """Returns the key id or alias name in a reference, which may be an ARN."""
    resource = reference.split(":", 5)[-1] if reference.startswith("arn:") else reference
    return resource.removeprefix(_KEY_PREFIX)


def key_named(call: Call, member: str = "KeyId") -> str | None:
    """Returns the key that the request names by id or ARN, or None if it names no key or uses an alias."""
    name = _named(call, member)
    return None if name is None or name.startswith(ALIAS_PREFIX) else name


def alias_named(call: Call, member: str = "KeyId") -> str | None:
    """Returns the alias that the request uses to name a key, or None if it doesn't use one."""
    name = _named(call, member)
    return name if name is not None and name.startswith(ALIAS_PREFIX) else None


def _named(call: Call, member: str) -> str | None:
    reference = call.arguments.get(member)
    return name_of(reference) if isinstance(reference, str) else None


def key_answered(call: Call) -> str | None:
    """Returns the key that the response names as created, described or used."""
    if not call.is_ok or not isinstance(call.value, dict):
        return None
    described: dict[str, Any] = call.value.get("KeyMetadata") or call.value
    reference = described.get("KeyId")
    return name_of(reference) if isinstance(reference, str) else None


def access_key_made(call: Call) -> str | None:
    """Returns the id of the access key that the call created for an operator, a user or a role session."""
    if not call.is_ok or call.operation not in ("CreateAccessKey", "iam:CreateAccessKey", "sts:AssumeRole"):
        return None
    made: dict[str, Any] = call.value.get("AccessKey") or call.value.get("Credentials") or call.value
    return str(made["AccessKeyId"])


def managed_key_named(call: Call) -> str | None:
    """The AWS managed key that the request names by id or ARN."""
    key = key_named(call)
    return key if key is not None and is_managed(key) else None


def role_taken(call: Call) -> str | None:
    """Returns the role name in an AssumeRole call, or None for other calls."""
    return call.arguments["RoleArn"].rpartition("/")[2] if call.operation == "sts:AssumeRole" else None


def sessions_that_leaps_may_end(calls: Iterable[Call]) -> frozenset[str]:
    """Returns the temporary access keys that may expire at any moment, because clocks can jump by more than their
    lifetime, or because cluster time was set back."""
    calls = list(calls)
    is_corrected = any(call.follows_correction for call in calls)
    taken = [call for call in calls if call.operation == "sts:AssumeRole" and call.is_ok]
    may_end = [call for call in taken if is_corrected or call.arguments["DurationSeconds"] * SECOND <= LEAPT_NS_MAX]
    return frozenset(call.value["Credentials"]["AccessKeyId"] for call in may_end)


def stores_of_keys(calls: Iterable[Call]) -> dict[str, str]:
    """Maps key ids to custom key store ids, as reported in responses."""
    found = {}
    for call in calls:
        metadata = call.value.get("KeyMetadata") if call.is_ok and isinstance(call.value, dict) else None
        if metadata is not None and "CustomKeyStoreId" in metadata:
            found[metadata["KeyId"]] = metadata["CustomKeyStoreId"]
    return found


def is_whole_list(call: Call) -> bool:
    """Whether the response contains a complete listing, rather than one page of several."""
    return call.is_ok and "Marker" not in call.arguments and not call.value.get("Truncated", False)
