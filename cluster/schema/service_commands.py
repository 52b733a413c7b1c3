"""The commands on services (`services.py`), with tags from 150 on."""

from typing import ClassVar

from keycluster.cluster.schema.command_parts import Body, NewBackingKey
from keycluster.cluster.schema.services import SINCE
from keycluster.cluster.types import AccountId, KeyId


class RegisterService(Body, frozen=True, tag=150):
    """An operator registers a service, together with the account that it owns."""

    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True

    name: str
    account: AccountId


class CreateServiceLinkedRole(Body, frozen=True, tag=151):
    """Grants a service access to an account. The key is used only if the account has no managed key for it yet."""

    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:CreateServiceLinkedRole"

    service: str  # The service principal.
    description: str
    unique_id: str
    key_id: KeyId
    backing: NewBackingKey


class DeleteServiceLinkedRole(Body, frozen=True, tag=152):
    """Revokes a service's access to an account, and all of its sessions there."""

    since: ClassVar[int] = SINCE
    operation: ClassVar[str] = "iam:DeleteServiceLinkedRole"

    role: str
