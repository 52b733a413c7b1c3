"""Services: applications that use keys on behalf of accounts, as AWS's own services do. From version 2 on.

An operator registers a service with an account of its own. Another account grants it access by creating a
*service-linked role*. Only the service can assume that role, and it acts for the account through the role's sessions.
The role comes with the account's *AWS managed key* for this service, `alias/aws/SERVICE`, whose policy allows use only
through the service.

An AWS managed key is the only key with a reserved alias. Its id is a version 8 UUID, which a node generates for no
other key, so audit records identify it too.

Source: IAM User Guide, "Service-linked roles"; AWS KMS developer guide, "AWS managed keys". The key's policy follows
one recorded from AWS.
"""

import json
import re
from typing import ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.policies import LINKED_PATH, NamedIdentity
from keycluster.cluster.schema.command_parts import Body, NewBackingKey
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    Footprint,
    SentBy,
    no_details,
    read,
    size_only,
    write,
)
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.limits import RESERVED_ALIAS_PREFIX
from keycluster.cluster.schema.operation import Scope, iam_operation, operator_operation
from keycluster.cluster.schema.records import Record, StateReader, Table, load
from keycluster.cluster.schema.region.records import region_version
from keycluster.cluster.types import AccountId, ClusterTime, KeyId

NAME_PATTERN: Final = re.compile(r"[a-z][a-z0-9]{1,31}", re.ASCII)
"""Service names have no punctuation, because the linked role's name and the service principal are derived from them."""
SERVICES_MAX: Final = 1_000
DOMAIN: Final = ".amazonaws.com"
"""The suffix of service principals. It is AWS's, because AWS's SDKs, tools and policies accept no other."""
ROLE_PREFIX: Final = "AWSServiceRoleFor"
ROTATION_DAYS: Final = 365
MANAGED_VERSION: Final = 8
_MANAGED_ID: Final = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-8[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}")


class ServiceRecord(Record, frozen=True):
    name: str
    account: AccountId  # The service's own account, with its access keys and any keys that aren't tied to one tenant.
    registered: ClusterTime

    @property
    def principal(self) -> str:
        return principal_of(self.name)


class ServiceAccountRecord(Record, frozen=True):
    """Maps a service's own account to the service."""

    name: str


def principal_of(name: str) -> str:
    """Returns the service principal that policies use, such as `objects.amazonaws.com`."""
    return name + DOMAIN


def name_in(principal: str) -> str:
    """Returns the service name in a service principal, or "" if the principal is malformed."""
    name = principal.removesuffix(DOMAIN)
    return name if name != principal and NAME_PATTERN.fullmatch(name) is not None else ""


def linked_path(name: str) -> str:
    return f"{LINKED_PATH}{principal_of(name)}/"


def linked_role(name: str) -> str:
    """Returns the name of the service-linked role, which is the same in every account."""
    return ROLE_PREFIX + name.capitalize()


def linked_role_arn(partition: str, account: AccountId, name: str) -> str:
    return f"arn:{partition}:iam::{account}:role{linked_path(name)}{linked_role(name)}"


def managed_alias(name: str) -> str:
    return RESERVED_ALIAS_PREFIX + name


def key_manager(key: KeyRecord) -> str:
    """Returns AWS's `KeyManager`. It doesn't depend on the key's id, which may be random or chosen in a seed file."""
    return "AWS" if any(alias.startswith(RESERVED_ALIAS_PREFIX) for alias in key.aliases) else "CUSTOMER"


def is_managed(key_id: str) -> bool:
    """Whether the whole id has the format of an AWS managed key's. With the key's record, use `key_manager`."""
    return _MANAGED_ID.fullmatch(key_id) is not None


def trust_policy(name: str) -> str:
    """Returns the trust policy of a service-linked role."""
    return _document({"Effect": "Allow", "Principal": {"Service": principal_of(name)}, "Action": "sts:AssumeRole"})


def managed_key_policy(partition: str, region: str, account: AccountId, name: str) -> str:
    """Returns the policy of an AWS managed key.

    Every principal in the account may use the key through the service, and the account's root may read its metadata.
    """
    return _document(
        {
            "Sid": f"Allow use through {name} by everybody in the account who may use {name}",
            "Effect": "Allow",
            "Principal": {"AWS": "*"},
            "Action": ["kms:Encrypt", "kms:Decrypt", "kms:ReEncrypt*", "kms:GenerateDataKey*", "kms:DescribeKey"],
            "Resource": "*",
            "Condition": {
                "StringEquals": {
                    "kms:CallerAccount": account,
                    "kms:ViaService": f"{name}.{region}{DOMAIN}",
                }
            },
        },
        {
            "Sid": "Allow the account to see the key's metadata",
            "Effect": "Allow",
            "Principal": {"AWS": f"arn:{partition}:iam::{account}:root"},
            "Action": ["kms:Describe*", "kms:Get*", "kms:List*"],
            "Resource": "*",
        },
        identity=f"auto-{name}-1",
    )


def _document(*statements: dict[str, object], identity: str = "") -> str:
    named = {"Id": identity} if identity else {}
    return json.dumps({"Version": "2012-10-17", **named, "Statement": statements}, indent=2)


def load_service(state: StateReader, name: str) -> ServiceRecord | None:
    return load(state, Table.SERVICES, name.encode(), ServiceRecord)


def is_aws_linked_role(state: StateReader, named: NamedIdentity) -> bool:
    """Whether this names the linked role of one of AWS's own services, which may be named although it doesn't exist.

    It matches nobody. The role of a registered service must exist, since a Deny for it would otherwise never apply.
    """
    path = named.path or ""
    if not (
        named.is_role and path.startswith(LINKED_PATH) and region_version(state) >= features.EXTENDED_POLICIES.since
    ):
        return False
    name = name_in(path.removeprefix(LINKED_PATH).removesuffix("/"))
    return not (name and named.name == linked_role(name) and load_service(state, name) is not None)


def service_of(state: StateReader, account: AccountId) -> str:
    """Returns the principal of the service that owns this account, or "" for any other account."""
    found = load(state, Table.SERVICE_ACCOUNTS, account.encode(), ServiceAccountRecord)
    return "" if found is None else principal_of(found.name)


class RegisterService(Body, frozen=True, tag=150):
    """An operator registers a service, together with the account that it owns."""

    since: ClassVar[int] = features.SERVICES.since

    name: str
    account: AccountId


class CreateServiceLinkedRole(Body, frozen=True, tag=151):
    """Grants a service access to an account. The key is used only if the account has no managed key for it yet."""

    since: ClassVar[int] = features.SERVICES.since

    service: str  # The service principal.
    description: str
    unique_id: str
    key_id: KeyId
    backing: NewBackingKey


class DeleteServiceLinkedRole(Body, frozen=True, tag=152):
    """Revokes a service's access to an account, and all of its sessions there."""

    since: ClassVar[int] = features.SERVICES.since

    role: str


DECLARATIONS: Final = (
    write(
        RegisterService,
        operator_operation(
            "RegisterService",
            "Registers a service, to which accounts can then grant access.",
            custody=True,
            scopes=(),
            shown=("Name", "Account"),
        ),
        sent_by=SentBy.OPERATOR,
        grows=True,
        cost=size_only,
        recorded={"name": lambda body: body.name, "account": lambda body: body.account},
        resources=(),
        details=lambda body: {"Name": body.name, "Account": body.account},
        restore=AfterRestore(Effect.GRANTS, has_steps=False),
    ),
    read(
        operator_operation(
            "ListServices", "Lists the region's services (paginated).", custody=False, scopes=(Scope.READ,), shown=()
        ),
        recorded=("limit", "marker"),
        resources=(),
    ),
    write(
        CreateServiceLinkedRole,
        iam_operation(
            "iam:CreateServiceLinkedRole",
            "Lets a service use the keys that the account allows it, and creates its AWS managed key.",
            refused=("custom_suffix",),
        ),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=size_only,
        recorded={"aws_service_name": lambda body: body.service, "description": lambda body: body.description},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.GRANTS, has_steps=True),
    ),
    write(
        DeleteServiceLinkedRole,
        iam_operation("iam:DeleteServiceLinkedRole", "Revokes a service's access to the account, and its sessions."),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(role=body.role),
        recorded={"role_name": lambda body: body.role},
        resources=("role_name",),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    read(
        iam_operation(
            "iam:GetServiceLinkedRoleDeletionStatus",
            "Returns the status of a DeleteServiceLinkedRole, which is complete as soon as that call returns.",
        ),
        recorded=("deletion_task_id",),
        resources=(),
    ),
)
