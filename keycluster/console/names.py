"""Reads the names that users type, in the same way in all forms."""

import re
from typing import Final

from keycluster.client import errors
from keycluster.cluster.wire.arn import Arn, resource_of
from keycluster.cluster.wire.key_ids import KEY_ID_PATTERN
from keycluster.console.forms import BadInput
from keycluster.console.page import Page
from keycluster.reports.last_use import if_allowed

_NEW_ALIAS: Final = re.compile(r"alias/(?!aws/)[A-Za-z0-9/_-]{1,250}")
_KEY_ID: Final = re.compile(KEY_ID_PATTERN.pattern, re.IGNORECASE)
_ACCOUNT_ID: Final = re.compile(r"[0-9]{12}")
_ACCESS_KEY_ID: Final = re.compile(r"A[KS]IA[A-Z0-9]{16}")


def alias_name(text: str) -> str:
    return text if text.startswith("alias/") else f"alias/{text}"


def new_alias_name(text: str) -> str:
    """Raises `BadInput` if no alias can be created with this name."""
    alias = alias_name(text)
    if not _NEW_ALIAS.fullmatch(alias):
        raise BadInput(
            "An alias has only letters, digits, /, _ and -, and doesn't begin with aws/. With alias/, it has at most "
            "256 characters."
        )
    return alias


def key_name(text: str) -> str:
    """Returns a name that the API accepts. Any text but an id, an ARN or `*` is an alias."""
    if text.startswith("key/") and _KEY_ID.fullmatch(text[4:]):
        return text[4:]
    return text if text == "*" or text.startswith("arn:") or _KEY_ID.fullmatch(text) else alias_name(text)


async def key_id_or_arn(page: Page, text: str) -> str:
    """Like `key_name`, for the operations that accept no alias."""
    key = key_name(text)
    if not resource_of(key).startswith("alias/"):
        return key
    return (await page.client.describe_key(key_id=key)).key_metadata.arn or key


def bare_name(page: Page, text: str, kind: str) -> str:
    """Shortens `user/team/bob`, or that ARN in the user's account, to `bob`. Other text is returned unchanged."""
    resource = text.removeprefix(_iam_arn(page, ""))
    return resource.rpartition("/")[2] if resource.startswith(f"{kind}/") else text


def principal_name(page: Page, text: str) -> str:
    """Expands `bob` to `user/bob`, and an account id to its root's ARN, as a policy does."""
    if _ACCOUNT_ID.fullmatch(text):
        return f"arn:{partition_of(page)}:iam::{text}:root"
    is_bare = not re.search("[/:]", text) and text != "root" and not _ACCESS_KEY_ID.fullmatch(text)
    return f"user/{text}" if is_bare else text


async def principal_arn(page: Page, text: str) -> str:
    """Returns a principal's ARN with its path. Raises `BadInput` if the user's account has no such user or role.

    The name is only expanded if it is in another account, or if the user may not look it up.
    """
    name = principal_name(page, text)
    arn = name if name.startswith("arn:") else _iam_arn(page, name)
    if (parts := Arn.parse(arn)) is None or parts.kind not in ("root", "user", "role", "assumed-role"):
        raise BadInput(f"{text} is not a principal. Enter user/NAME, role/NAME, an account id or an ARN.")
    if parts.kind == "assumed-role":
        return arn.replace(":iam:", ":sts:", 1)
    # A grant may name the role of an AWS service, which needn't exist.
    if parts.account != page.caller.account or parts.kind == "root" or ":role/aws-service-role/" in arn:
        return arn
    get = getattr(page.client.iam, f"get_{parts.kind}")
    try:
        found = await if_allowed(get(**{f"{parts.kind}_name": parts.name}))
    except errors.NoSuchEntityException:
        raise BadInput(f"This account has no {parts.kind} named {parts.name}.") from None
    stored = arn if found is None else str(getattr(found, parts.kind).arn)
    if parts.resource.count("/") > 1 and stored.lower() != arn.lower():
        raise BadInput(f"The {parts.kind} {parts.name} has another path: {resource_of(stored)}.")
    return stored


async def policy_arn(page: Page, text: str) -> str:
    """Expands the name of one of the account's managed policies to its ARN, with its path if the user may list them."""
    if text.startswith("arn:"):
        return text
    name = text.removeprefix("policy/")

    async def listed() -> str | None:
        async for each in page.client.paginate(page.client.iam.list_policies, scope="Local"):
            for policy in each.policies:
                if (policy.policy_name or "").lower() == name.lower():
                    return policy.arn
        return None

    return await if_allowed(listed()) or _iam_arn(page, f"policy/{name}")


def partition_of(page: Page) -> str:
    """An operator's key with a limited scope has no ARN."""
    return arn.partition if (arn := Arn.parse(page.caller.arn)) else "aws"


def _iam_arn(page: Page, resource: str) -> str:
    return f"arn:{partition_of(page)}:iam::{page.caller.account}:{resource}"
