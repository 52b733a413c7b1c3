"""Users, groups and roles as holders of policies. IAM has the same operations for all three, under different names."""

import json
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from keycluster.client import errors
from keycluster.cluster.wire.arn import Arn, resource_of
from keycluster.console.formatting import url
from keycluster.console.forms import BadInput
from keycluster.console.names import key_name
from keycluster.console.page import Page
from keycluster.reports.command_lines import command
from keycluster.reports.impacts import Impact
from keycluster.reports.last_use import if_allowed

ACTIONS_MAX: Final = 20
KINDS: Final = {"users": "user", "groups": "group", "roles": "role"}
"""Maps a segment of the console's paths to the word in IAM's operations and the CLI's commands."""


@dataclass(frozen=True, slots=True)
class Holder:
    """A user, group or role."""

    page: Page
    kind: str
    name: str

    @classmethod
    def of(cls, page: Page) -> Holder:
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

    async def unique_id(self) -> str | None:
        """Returns the id that tells this holder from an earlier one with its name, or None if it may not be read."""
        found = await if_allowed(self.call("get_{}"))
        return None if found is None else str(getattr(getattr(found, self.kind), f"{self.kind}_id"))

    def action(self, template: str) -> str:
        """Returns an action such as `iam:Put{}Policy` for this kind."""
        return template.format(self.kind.capitalize())

    @property
    def is_caller(self) -> bool:
        """Whether the logged-in user is this user, or has a session of this role."""
        kind, *names = resource_of(self.page.caller.arn).split("/")
        if kind == "assumed-role":
            return (self.kind, self.name.lower()) == ("role", names[0].lower())
        return kind == self.kind == "user" and self.name.lower() == names[-1].lower()

    def with_own_risk(self, impact: Impact) -> Impact:
        """Warns if a change takes permissions from the logged-in user."""
        risk = f"You are logged in as this {self.kind}, so you may lose the permission to undo this."
        return replace(impact, risks=(*impact.risks, risk)) if self.is_caller else impact

    def command(self, name: str, *arguments: object, **options: object) -> str:
        """Builds an `iam` command that names this holder by an option."""
        return command(f"iam {name}", *arguments, **{self.kind: self.name}, **options)


def kind_of(page: Page) -> str:
    if page.path["kind"] not in KINDS:
        raise errors.NoSuchEntityException("The console has no page at this address.")
    return KINDS[page.path["kind"]]


def outside_risks(page: Page, principal: str) -> tuple[str, ...]:
    """Returns a warning if a principal's ARN is not in the user's account."""
    is_own = (arn := Arn.parse(principal)) and arn.account == page.caller.account
    return () if is_own else (f"{principal} is outside this account.",)


async def managed_document(page: Page, arn: str) -> str | None:
    """Returns the document in effect, or None if the user may not read it."""
    if (found := await if_allowed(page.client.iam.get_policy(policy_arn=arn))) is None:
        return None
    version = found.policy.default_version_id or ""
    read = await if_allowed(page.client.iam.get_policy_version(policy_arn=arn, version_id=version))
    return read.policy_version.document if read else None


async def policies_of(holder: Holder) -> dict[str, str | None]:
    """Returns a holder's documents by inline name or ARN. One that the user may not read is None."""
    inline = await if_allowed(holder.call("list_{}_policies"))
    attached = await if_allowed(holder.call("list_attached_{}_policies"))
    found: dict[str, str | None] = {}
    for name in inline.policy_names if inline else ():
        read = await if_allowed(holder.call("get_{}_policy", policy_name=name))
        found[name] = read and read.policy_document
    for each in attached.attached_policies if attached else ():
        found[each.policy_arn] = await managed_document(holder.page, each.policy_arn)
    is_complete = inline and attached and not inline.marker and not attached.marker
    return found if is_complete else found | {"some that aren't listed": None}


def policy_document(**statement: object) -> str:
    return json.dumps({"Version": "2012-10-17", "Statement": [{"Effect": "Allow", **statement}]}, indent=2)


@dataclass(frozen=True, slots=True)
class FormPolicy:
    document: str
    options: dict[str, object]
    """The equivalent options of the CLI."""
    actions: Sequence[str] = ()
    key: str = ""
    """The ARN or `*` that `actions` are allowed on, unless the policy was written in JSON."""


async def policy_of_form(page: Page) -> FormPolicy:
    """Returns the form's policy, given as JSON or as actions on a key."""
    if "document" in page.form:
        document = page.form.required("document", "The policy")
        try:
            json.loads(document)
        except RecursionError:
            raise BadInput("The policy is nested too deeply.") from None
        except ValueError as error:
            raise BadInput(f"The policy is not valid JSON: {error}") from None
        return FormPolicy(document, {"document": "policy.json"})
    actions = list(dict.fromkeys(page.form.all("action")))
    if not 0 < len(actions) <= ACTIONS_MAX:
        raise BadInput(f"Choose at least one action, and at most {ACTIONS_MAX}.")
    key = arn = key_name(page.form.required("key", "The key"))
    if key != "*" and ":key/" not in key:  # A policy matches only a key's ARN.
        arn = (await page.client.describe_key(key_id=key)).key_metadata.arn or key
    options: dict[str, object] = {"allow": ",".join(actions), "on": key}
    return FormPolicy(policy_document(Action=actions, Resource=arn), options, actions, arn)
