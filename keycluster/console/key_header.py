"""The name, state and tabs that all pages of one key show (templates/keys/base.html)."""

from dataclasses import dataclass, field
from typing import Final

from keycluster.client import errors
from keycluster.cluster.wire.operations import KeyMetadata, RotationsListEntry
from keycluster.console.failures import Failure, attempt_all
from keycluster.console.page import Page
from keycluster.console.permissions import Permissions, permissions
from keycluster.reports.last_use import if_allowed

ALIASES_MAX = 50  # A key's limit.
KEY_ACTIONS: Final = (
    *("kms:EnableKey", "kms:DisableKey", "kms:ScheduleKeyDeletion", "kms:CancelKeyDeletion", "kms:ReplicateKey"),
    *("kms:UpdateKeyDescription", "kms:TagResource", "kms:UntagResource", "kms:PutKeyPolicy", "kms:GetPublicKey"),
    *("kms:CreateAlias", "kms:UpdateAlias", "kms:DeleteAlias", "kms:CreateGrant", "kms:RevokeGrant"),
    *("kms:EnableKeyRotation", "kms:DisableKeyRotation", "kms:RotateKeyOnDemand"),
    *("kms:GetParametersForImport", "kms:ImportKeyMaterial", "kms:DeleteImportedKeyMaterial"),
)


@dataclass(frozen=True, slots=True)
class KeyHeader:
    key_id: str
    metadata: KeyMetadata | None
    """None if DescribeKey failed. The user may still be allowed other operations on the key."""
    failure: Failure | None
    aliases: tuple[str, ...]
    aliases_failure: Failure | None
    may: Permissions = field(default_factory=Permissions)

    @property
    def name(self) -> str:
        return self.aliases[0] if self.aliases else self.key_id


async def load_key_header(page: Page) -> KeyHeader:
    """Describes the key in the page's path. Raises NotFoundException if it doesn't exist."""
    key_id = page.path["key_id"]
    described, aliases, may = await attempt_all(
        page.client.describe_key(key_id=key_id),
        page.client.list_aliases(key_id=key_id, limit=ALIASES_MAX),
        permissions(page, *KEY_ACTIONS, on=key_id),
    )
    if described.failure is not None and described.failure.status == 404:
        raise errors.NotFoundException(described.failure.message)
    return KeyHeader(
        key_id,
        described.value and described.value.key_metadata,
        described.failure,
        tuple(alias.alias_name for alias in aliases.value.aliases) if aliases.value else (),
        aliases.failure,
        may.value or Permissions(),
    )


async def key_facts(page: Page, *, key: str = "") -> list[tuple[str, str]]:
    """Returns the aliases by which the user recognises a key in a review. By default it is that in the page's path."""
    key = key or page.path["key_id"]
    listed = await if_allowed(page.client.list_aliases(key_id=key, limit=ALIASES_MAX))
    return [("Aliases", ", ".join(each.alias_name for each in listed.aliases))] if listed and listed.aliases else []


async def all_material(page: Page) -> list[RotationsListEntry]:
    """Lists the key material of the symmetric key in the page's path."""
    client, key = page.client, page.path["key_id"]
    pages = client.paginate(client.list_key_rotations, key_id=key, include_key_material="ALL_KEY_MATERIAL")
    return [each async for listed in pages for each in listed.rotations]
