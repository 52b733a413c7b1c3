"""The functions that declare an operation or a command. Each subject's module lists its own in `DECLARATIONS`.

A declaration states who may send a request, its cost, the content of its audit record, and its treatment after a
restore. No part has a default, and mypy checks every use of a command's fields.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from enum import Enum, StrEnum
from typing import Any, NamedTuple

from keycluster.cluster.invariant import require
from keycluster.cluster.schema.audit.iam_fields import check_iam_fields
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.operation import Operation, Plane, Scope, Service


class SentBy(Enum):
    """The callers from which `apply` accepts a command."""

    ACCOUNT = "any access key, if policies allow the operation's action"
    TOKEN = "the holder of an identity token or a certificate"  # noqa: S105
    OPERATOR = "an operator's access key"
    REGION = "a node, on the region's own behalf"


class Footprint(NamedTuple):
    """The rows that a command rewrites and the policies that it makes `apply` read, which determine its cost.

    The command's own size and its caller's policies always count.
    """

    keys: tuple[str, ...] = ()
    """Key ids, key ARNs or alias names."""
    user: str = ""
    role: str = ""
    group: str = ""
    """The group that is rewritten or, if `user` is set, joined or left."""
    provider: str = ""
    """The ARN of an OpenID Connect provider."""
    managed_policy: str = ""
    """The ARN of a managed policy."""
    instance_profile: str = ""
    certificate_resource: str = ""
    """The id of a trust anchor, profile or CRL."""
    crl_entries: int | None = 0
    """The number of revoked certificates whose sessions `apply` looks up. None stands for all of the stored CRL's."""
    assumed_role: str = ""
    """The ARN of a role whose trust policy is evaluated."""
    new_policy: str | None = None
    adds_policies: bool = False
    """Whether `apply` adds up the cost of all policies of the user, role or group."""
    edits_inline_policy: bool = False
    """Like `adds_policies`, but only if it also has managed policies or groups."""


class Effect(StrEnum):
    """A write's effect on access."""

    REVOKES = "revokes"
    GRANTS = "grants"
    BOTH = "both"
    """The write replaces something that access depends on, so it may both revoke and grant."""
    NEITHER = "neither"
    UNKNOWN = "unknown"
    """The operation is from a later release."""


@dataclass(frozen=True, slots=True)
class AfterRestore:
    """The treatment of a write that a restored backup lacks (docs/reference/replay.md)."""

    effect: Effect
    has_steps: bool
    """Whether its audit record yields steps of the replay, or supersedes some. A revocation has none if the restore
    itself repeats it, as for sessions, join tokens, HSM connections, discovered issuer keys and the domain key."""
    advice: str = ""
    """The manual action that remains, if any."""


@dataclass(frozen=True, slots=True)
class CommandDeclaration:
    """The declared properties of one type of command."""

    body: type[Body]
    operation: Operation | None
    """None for an internal command."""
    sent_by: SentBy
    grows: bool
    """Whether the command may enlarge the state. Such commands are rejected while disks are nearly full."""
    cost: Callable[[Any], Footprint]
    event: str
    """The name in its audit record. Empty if it changes nothing that a caller can see, or only completes a request."""
    recorded: Mapping[str, Callable[[Any], object]]
    """Recovers each of `Operation.recorded` from the command, for a node that doesn't have the request."""
    details: Callable[[Any], dict[str, Any]]
    """Returns the effects that the audit record shows in addition to the request and the response."""
    custody: bool
    """Whether it affects custody, as `Operation.custody` defines that."""


class Declaration(NamedTuple):
    """An operation, an internal command, or an operation with its command."""

    name: str
    operation: Operation | None
    command: CommandDeclaration | None
    restore: AfterRestore | None
    """Set for exactly the writes that appear in the audit trail."""


def read(operation: Operation, *, recorded: tuple[str, ...], resources: tuple[str, ...]) -> Declaration:
    """Declares an operation that changes nothing. The scope `audit` gets all reads of accounts: none has a secret."""
    if operation.service in (Service.IAM, Service.STS):
        check_iam_fields(operation.name, recorded, is_write=False)
    # AWS's DeleteLoginProfile is a write, although it can only fail here.
    if Scope.READ in operation.scopes or (operation.plane is Plane.READ and not operation.title.startswith("Delete")):
        operation = replace(operation, scopes=(*operation.scopes, Scope.AUDIT))
    return Declaration(operation.name, replace(operation, recorded=recorded, resources=resources), None, None)


def key_use(operation: Operation, *, recorded: tuple[str, ...], resources: tuple[str, ...]) -> Declaration:
    """Declares a cryptographic operation."""
    return read(replace(operation, plane=Plane.DATA, aliases=True), recorded=recorded, resources=resources)


def unlogged_write(operation: Operation, *, recorded: tuple[str, ...], restore: AfterRestore) -> Declaration:
    """Declares an operator's action that has no command, so that its request id isn't deduplicated."""
    return read(operation, recorded=recorded, resources=())._replace(restore=restore)


def write[B: Body](
    body: type[B],
    operation: Operation,
    *,
    sent_by: SentBy,
    grows: bool,
    cost: Callable[[B], Footprint],
    recorded: Mapping[str, Callable[[B], object]],
    resources: tuple[str, ...],
    details: Callable[[B], dict[str, Any]],
    restore: AfterRestore,
) -> Declaration:
    """Declares an operation, and the command that carries it through the log."""
    is_operators = operation.plane is Plane.OPERATOR
    senders = (SentBy.OPERATOR,) if is_operators else (SentBy.ACCOUNT, SentBy.TOKEN)
    require(sent_by in senders, f"{operation.name} can't be sent by {sent_by.value}")
    if operation.service in (Service.IAM, Service.STS):
        check_iam_fields(operation.name, recorded, is_write=True)
    operation = replace(
        operation,
        plane=Plane.OPERATOR if is_operators else Plane.WRITE,
        is_signed=sent_by is not SentBy.TOKEN,
        recorded=tuple(recorded),
        resources=resources,
    )
    command = CommandDeclaration(
        body, operation, sent_by, grows, cost, operation.name, recorded, details, operation.custody
    )
    return Declaration(operation.name, operation, command, restore)


def audited_internal[B: Body](
    body: type[B],
    *,
    grows: bool,
    cost: Callable[[B], Footprint],
    custody: bool,
    event: str,
    details: Callable[[B], dict[str, Any]],
    restore: AfterRestore,
) -> Declaration:
    """Declares a command that only a node may send, and that gets an audit record."""
    command = CommandDeclaration(body, None, SentBy.REGION, grows, cost, event, {}, details, custody)
    return Declaration(event, None, command, restore)


def unaudited_internal[B: Body](body: type[B], *, grows: bool, cost: Callable[[B], Footprint]) -> Declaration:
    """Declares a command that only a node may send, and that neither the audit trail nor a replay needs."""
    command = CommandDeclaration(body, None, SentBy.REGION, grows, cost, "", {}, no_details, custody=False)
    return Declaration(body.__name__, None, command, None)


def size_only(_body: Body) -> Footprint:
    """The `cost` of a command that is charged for no stored row."""
    return Footprint()


def no_details(_body: Body) -> dict[str, Any]:
    return {}


def request_only(_body: Body) -> None:
    """Stands in `recorded` for a request field that the command doesn't carry."""


def recorded_tags(tags: Iterable[tuple[str, str]], prefix: str = "") -> list[dict[str, str]] | None:
    """Converts a command's tags to a request's. KMS's field names have the prefix `Tag`."""
    return [{f"{prefix}Key": key, f"{prefix}Value": value} for key, value in tags] or None


def handler_table[Name, Handler](declared: Collection[Name], *tables: Mapping[Name, Handler]) -> dict[Name, Handler]:
    """Merges the modules' tables of handlers. Raises InvariantBroken unless each declared name has exactly one."""
    merged: dict[Name, Handler] = {}
    for table in tables:
        require(not merged.keys() & table.keys(), f"two handlers for {merged.keys() & table.keys()}")
        merged.update(table)
    require(not set(declared) - merged.keys(), f"no handler for {set(declared) - merged.keys()}")
    require(not merged.keys() - declared, f"no declaration for {merged.keys() - declared}")
    return merged
