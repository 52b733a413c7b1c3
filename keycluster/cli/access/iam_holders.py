"""Helpers for the `keycluster iam` commands on users, roles and groups, which all hold policies."""

import argparse
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, override

import keycluster
from keycluster.cli.common.completeness import require_complete
from keycluster.cli.common.output import CommandFailed, Output, printable
from keycluster.cli.common.policy_documents import whose_account
from keycluster.reports.bulk_change import Step, step
lazy from keycluster import KeyClient
lazy from keycluster.cluster.schema.iam.aws_policies import ALLOWS_NOTHING, aws_policy_document, is_aws_policy

KINDS: Final = ("user", "role", "group")
POLICY: Final = "a managed policy's name or ARN, or aws/NAME for one of AWS's, such as aws/ReadOnlyAccess"


async def all_pages(pages: AsyncIterator[object], field: str) -> list[Any]:
    """Concatenates a list field of all pages."""
    return [entry async for page in pages for entry in getattr(page, field)]


class Holder(NamedTuple):
    """A user, role or group. IAM has the same operations for each, with the kind in their names."""

    kind: str
    name: str

    @override
    def __str__(self) -> str:
        return f"{self.kind} {self.name}"

    async def call(self, client: KeyClient, method: str, **arguments: Any) -> Any:
        """Calls an IAM method on this holder. `{}` in the method's name stands for the kind."""
        return await getattr(client.iam, method.format(self.kind))(**{f"{self.kind}_name": self.name}, **arguments)

    async def inline_policies(self, client: KeyClient) -> list[str]:
        return await all_pages(client.paginate(self.call, client, "list_{}_policies"), "policy_names")

    async def attached_policies(self, client: KeyClient) -> list[Any]:
        return await all_pages(client.paginate(self.call, client, "list_attached_{}_policies"), "attached_policies")

    async def policy_removals(self, client: KeyClient) -> list[Step]:
        """Returns the steps that detach the managed policies and delete the inline ones."""
        attached = await OptionalLists().read("AttachedPolicies", self.attached_policies(client))
        return [
            *(self.detachment(client, policy.policy_arn) for policy in attached),
            *(
                step(f"delete policy {name} of {self}", self.call, client, "delete_{}_policy", policy_name=name)
                for name in await self.inline_policies(client)
            ),
        ]

    def detachment(self, client: KeyClient, arn: str) -> Step:
        return step(f"detach {arn} from {self}", self.call, client, "detach_{}_policy", policy_arn=arn)

    def deletion(self, client: KeyClient) -> Step:
        return step(f"delete {self}", self.call, client, "delete_{}")


def departure(client: KeyClient, user: str, group: str) -> Step:
    remove = client.iam.remove_user_from_group
    return step(f"remove user {user} from group {group}", remove, group_name=group, user_name=user)


def add_holder_options(parser: argparse.ArgumentParser, help_text: str) -> None:
    """Adds --user, --role and --group, of which one is required. `{}` in `help_text` stands for the kind."""
    options = parser.add_mutually_exclusive_group(required=True)
    for kind in KINDS:
        options.add_argument(f"--{kind}", metavar="NAME", help=help_text.format(kind))


def holder_of(options: argparse.Namespace) -> Holder:
    return next(Holder(kind, getattr(options, kind)) for kind in KINDS if getattr(options, kind) is not None)


@dataclass(slots=True)
class OptionalLists:
    """Reads lists that a command can do without: the caller may lack the permission, or the node the operation."""

    errors: dict[str, str] = field(default_factory=dict)
    """The error code of each list that couldn't be read, by its name in JSON."""

    async def read[T](self, name: str, listing: Awaitable[list[T]]) -> list[T]:
        try:
            return await listing
        except keycluster.errors.AccessDeniedException as refusal:
            self.errors[name] = refusal.code
            return []

    def rows(self, label: str, name: str, lines: list[str]) -> Iterator[list[str]]:
        """Yields a list's rows for `describe`, one for each line."""
        shown = [f"? ({self.errors[name]})"] if name in self.errors else lines or ["-"]
        for number, line in enumerate(shown):
            yield ["" if number else label, line]

    def report(self, output: Output, columns: list[str], rows: list[list[str]], value: dict[str, Any]) -> None:
        """Prints the command's result. Raises Incomplete if it lacks a list."""
        output.table(columns, rows, value=value | ({"Errors": self.errors} if self.errors else {}))
        require_complete(f"{name} can't be read: {code}" for name, code in self.errors.items())


def warn_if_empty(arn: str) -> None:
    """Prints a warning for one of AWS's managed policies that isn't built in."""
    if is_aws_policy(arn) and aws_policy_document(arn) == ALLOWS_NOTHING:
        print(f"warning: {printable(arn)} allows nothing here; see `managed-policy list --aws`", file=sys.stderr)


async def with_policy[T](client: KeyClient, policy: str, act: Callable[[str], Awaitable[T]]) -> T:
    """Calls `act` with the ARN of a managed policy that is named as `POLICY` says.

    A name lacks the policy's path. Listing policies needs a permission of its own, so it is done only if the policy
    isn't found at the path `/`.
    """
    if policy.startswith("arn:"):
        return await act(policy)
    partition, account = await whose_account(client)
    name = policy.removeprefix("aws/")
    scope, owner = ("Local", account) if name == policy else ("AWS", "aws")
    arn = f"arn:{partition}:iam::{owner}:policy/{name.removeprefix('/')}"
    try:
        return await act(arn)
    except keycluster.errors.NoSuchEntityException as missing:
        if arn not in missing.message:
            raise
        listing = all_pages(client.paginate(client.iam.list_policies, scope=scope), "policies")
        policies = await OptionalLists().read("Policies", listing)
        named = [one.arn for one in policies if one.policy_name.lower() == name.rpartition("/")[2].lower()]
        if not named:
            hint = "`keycluster iam managed-policy list` shows the account's policies; AWS's are named aws/NAME"
            raise CommandFailed(missing.message, code=missing.code, hint=hint) from None
        if named == [arn] or "/" in name:
            raise
    return await act(named[0])
