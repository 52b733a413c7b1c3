"""Users, groups and roles as holders of policies. IAM has the same operations for all three, under different names."""

import json
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from keycluster.client import errors
from keycluster.console.commands import command
from keycluster.console.formatting import url
from keycluster.console.forms import BadInput
from keycluster.console.page import Page

KINDS: Final = {"users": "user", "groups": "group", "roles": "role"}
"""Maps a segment of the console's paths to the word in IAM's operations and the CLI's commands."""


@dataclass(frozen=True, slots=True)
class Holder:
    """A user, group or role."""

    page: Page
    kind: str
    name: str

    @classmethod
    def of(cls, page: Page) -> "Holder":
        """Returns the one in the page's path."""
        return cls(page, kind_of(page), page.path["name"])

    @property
    def url(self) -> str:
        return url("/identities", f"{self.kind}s", self.name)

    def call(self, operation: str, **fields: object) -> Awaitable[Any]:
        """Calls an operation such as `put_{}_policy` on this holder."""
        method = getattr(self.page.client.iam, operation.format(self.kind))
        response: Awaitable[Any] = method(**{f"{self.kind}_name": self.name}, **fields)
        return response

    def command(self, name: str, *arguments: object, **options: object) -> str:
        """Builds an `iam` command that names this holder by an option."""
        return command(f"iam {name}", *arguments, **{self.kind: self.name}, **options)


def kind_of(page: Page) -> str:
    if page.path["kind"] not in KINDS:
        raise errors.NoSuchEntityException("The console has no page at this address.")
    return KINDS[page.path["kind"]]


def iam_arn(page: Page, name: str, default_kind: str) -> str:
    """Expands `alice` or `user/alice` to an ARN in the user's account. An ARN is returned unchanged."""
    if name.startswith("arn:"):
        return name
    resource = name if "/" in name or name == "root" else f"{default_kind}/{name}"
    return f"arn:{page.caller.arn.split(':')[1]}:iam::{page.caller.account}:{resource}"


def policy_document(**statement: object) -> str:
    return json.dumps({"Version": "2012-10-17", "Statement": [{"Effect": "Allow", **statement}]}, indent=2)


async def policy_of_form(page: Page) -> tuple[str, dict[str, object]]:
    """Returns the form's policy, given as JSON or as actions on a key, and the equivalent options of the CLI."""
    if "document" in page.form:
        return page.form.required("document", "The policy"), {"document": "policy.json"}
    actions: Sequence[str] = page.form.all("action")
    if not actions:
        raise BadInput("Choose at least one action.")
    key = resource = page.form.required("key", "The key")
    if key != "*" and ":key/" not in key:  # A policy matches only a key's ARN.
        resource = (await page.client.describe_key(key_id=key)).key_metadata.arn or key
    return policy_document(Action=actions, Resource=resource), {"allow": ",".join(actions), "on": key}
