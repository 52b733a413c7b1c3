"""`Operation`, one entry in the catalogue of operations (`operations.py`), and the functions that begin one.

The functions in `declaration.py` complete it with its plane and its audit fields.
"""

import re
from dataclasses import dataclass, replace
from enum import Enum, StrEnum
from typing import Final

from keycluster.cluster.wire.errors import KmsError, KMSInternalException


class Service(StrEnum):
    """The service that an operation belongs to: one of AWS's, or Keycluster itself."""

    KMS = "kms"
    IAM = "iam"
    STS = "sts"
    ROLES_ANYWHERE = "rolesanywhere"
    KEYCLUSTER = "keycluster"


class Plane(Enum):
    """The path that a request takes through a node."""

    DATA = "data"
    """Uses a key. Served immediately from applied state, under the lease (rule L3)."""
    READ = "read"
    """Describes or lists. The response waits until the state that it read is applied everywhere (rule L10)."""
    WRITE = "write"
    """Changes the region's state. A command goes through the log, and the response is the outcome of applying it."""
    OPERATOR = "operator"
    """Acts on the region itself. Available only in the native API, and only with an operator's access key."""


class KeyStates(Enum):
    """The sets of key states in which operations are allowed: the distinct rows of AWS's table of key states."""

    ANY = "any"
    NOT_PENDING = "not pending deletion"
    SWITCHABLE = "not pending deletion or import"
    ENABLED = "enabled"
    SWITCHED_ON = "enabled or unavailable"
    PENDING = "pending deletion"


class Scope(StrEnum):
    """The scope of an operator's access key."""

    READ = "read"
    """For monitoring. It allows `status`, `recovery-key status`, `region domain-key status`, `region authority status`,
    `region custody`, `account describe`, `account guardrail show`, reading `account quota`, and `endpoints update`. It
    lists accounts, access keys, join tokens, issuers, bindings, people, services and the trail's heads."""
    BACKUP = "backup"
    """For the nightly backup. It allows `backup create`, `status`, `recovery-key status` and `endpoints update`."""
    DAILY = "daily"
    """Everyday work and revocations: every operator operation that doesn't affect custody."""
    AUDIT = "audit"
    """All that `read` allows, and every account's reads, whatever its policies say. It can use no key."""
    ACCOUNTS = "accounts"
    """Creates a limited number of accounts without approvals, and lists and suspends accounts."""
    CUSTODY = "custody"
    """Only for a binding: `daily`, and under a quorum also the operations that affect custody."""
    ALL = "all"


DAILY_SCOPES: Final = (Scope.DAILY, Scope.CUSTODY)


@dataclass(frozen=True, slots=True)
class Operation:
    """One entry in the catalogue of operations."""

    name: str
    """The operation's unique name, which native requests also use. IAM and STS operations have a prefix, as in
    `iam:CreateUser`, because IAM and operators both have a CreateAccessKey."""
    plane: Plane
    key_states: KeyStates | None
    """The key states that allow the operation. None if it doesn't act on a particular key."""
    unavailable: type[KmsError]
    """The error returned by a node that can't be sure that its state is current: HTTP 500, to be retried elsewhere."""
    summary: str
    action: str
    """The action that a policy must allow."""
    destination_action: str | None = None
    """The action that a policy must allow on the destination key of ReEncrypt."""
    clearances: int = 1
    """The number of permission checks that a handler must make: one for each key that the operation acts on."""
    aliases: bool = False
    """Whether the key may be named by an alias."""
    recorded: tuple[str, ...] = ()
    """The request fields that the audit record includes. No other field is ever recorded. Append only."""
    service: Service = Service.KMS
    refused: tuple[str, ...] = ()
    """The request fields of unsupported features. A request that sets one is rejected, because it asks for a
    restriction or a check that wouldn't be enforced."""
    is_signed: bool = True
    """If false, the operation needs no access key, and the request's content must authenticate the caller."""
    hides_its_time: bool = False
    """Whether responses are padded to a constant latency, which would otherwise reveal if another account has a key."""
    resources: tuple[str, ...] = ()
    """The request fields that name an existing key, alias or role, which a failed call's audit record lists."""
    shown: tuple[str, ...] = ()
    """The fields of an operator's response that its audit record shows. Others may be secret, such as a join token."""
    scopes: tuple[Scope, ...] = ()
    """The scopes other than `all` that allow it. `apply` checks a write's, so those change only with a version."""
    custody: bool = False
    """Whether it affects custody: it can lead to getting, using or destroying another account's keys, or to weakening
    the archive or the recovery key (docs/internals/decisions/custody.md). `apply` reads this, so it changes only
    with a version."""
    notes: str = ""
    """Rules that the summary leaves out, in Markdown. `make api` copies them to docs/reference/api.md."""

    @property
    def is_aws(self) -> bool:
        """Whether AWS has this operation. Keycluster's own operations are served only by the native API."""
        return self.service is not Service.KEYCLUSTER

    @property
    def title(self) -> str:
        """The name without the service: AWS's own, as in `X-Amz-Target: TrentService.<title>` and `Action=<title>`."""
        return self.name.rpartition(":")[2]

    @property
    def function(self) -> str:
        """The name of the client's method."""
        return re.sub(r"(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", "_", self.title).lower()


def kms_operation(
    name: str,
    summary: str,
    key_states: KeyStates | None,
    unavailable: type[KmsError],
    *,
    action: str | None = None,
    destination_action: str | None = None,
    clearances: int = 1,
    aliases: bool = False,
    notes: str = "",
) -> Operation:
    """Describes an operation of AWS KMS. Its action is `kms:NAME` by default."""
    action = action or f"kms:{name}"
    return Operation(
        name, Plane.READ, key_states, unavailable, summary, action, destination_action, clearances, aliases, notes=notes
    )


def iam_operation(
    name: str, summary: str, *, refused: tuple[str, ...] = (), clearances: int = 1, notes: str = ""
) -> Operation:
    """Describes an operation of IAM, STS or Roles Anywhere. `name` begins with the service, and is the action."""
    operation = Operation(name, Plane.READ, None, KMSInternalException, summary, name, notes=notes)
    return replace(operation, service=Service(name.partition(":")[0]), refused=refused, clearances=clearances)


def native_operation(
    name: str,
    summary: str,
    key_states: KeyStates | None = None,
    unavailable: type[KmsError] = KMSInternalException,
    *,
    action: str,
    clearances: int = 1,
    hides_its_time: bool = False,
    scopes: tuple[Scope, ...] = (),
    notes: str = "",
) -> Operation:
    """Describes an operation that AWS lacks, and that a policy can allow."""
    operation = Operation(name, Plane.READ, key_states, unavailable, summary, action, service=Service.KEYCLUSTER)
    scopes = (*scopes, Scope.CUSTODY) if Scope.DAILY in scopes else scopes
    return replace(operation, clearances=clearances, hides_its_time=hides_its_time, scopes=scopes, notes=notes)


def operator_operation(
    name: str,
    summary: str,
    *,
    custody: bool,
    scopes: tuple[Scope, ...],
    shown: tuple[str, ...],
    is_daily: bool = True,
    notes: str = "",
) -> Operation:
    """Describes an operation that needs an operator's access key.

    The scope `daily` has all without `custody`. Clear `is_daily` for a read of accounts' policies or grants.
    """
    scopes = (*scopes, Scope.DAILY) if is_daily and not custody else scopes
    scopes = (*scopes, Scope.CUSTODY) if custody and Scope.DAILY not in scopes else scopes
    operation = native_operation(name, summary, action=f"keycluster:{name}", scopes=scopes, notes=notes)
    return replace(operation, plane=Plane.OPERATOR, shown=shown, custody=custody)


def trusted_operation(name: str, summary: str, *, shown: tuple[str, ...] = ()) -> Operation:
    """Describes an operator's operation that needs no approval, but is only for the scopes that may ask for one."""
    return replace(operator_operation(name, summary, custody=False, scopes=(), shown=shown), scopes=(Scope.CUSTODY,))
