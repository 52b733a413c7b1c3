"""The name, state and tabs that all pages of one key show (templates/keys/base.html)."""

from dataclasses import dataclass

from keycluster.client import errors
from keycluster.cluster.wire.operations import KeyMetadata
from keycluster.console.failures import Failure, attempt_all
from keycluster.console.page import Page

ALIASES_MAX = 50  # A key's limit.


@dataclass(frozen=True, slots=True)
class KeyHeader:
    key_id: str
    metadata: KeyMetadata | None
    """None if DescribeKey failed. The user may still be allowed other operations on the key."""
    failure: Failure | None
    aliases: tuple[str, ...]
    aliases_failure: Failure | None

    @property
    def name(self) -> str:
        return self.aliases[0] if self.aliases else self.key_id


async def load_key_header(page: Page) -> KeyHeader:
    """Describes the key in the page's path. Raises NotFoundException if it doesn't exist."""
    key_id = page.path["key_id"]
    described, aliases = await attempt_all(
        page.client.describe_key(key_id=key_id), page.client.list_aliases(key_id=key_id, limit=ALIASES_MAX)
    )
    if described.failure is not None and described.failure.status == 404:
        raise errors.NotFoundException(described.failure.message)
    return KeyHeader(
        key_id,
        described.value and described.value.key_metadata,
        described.failure,
        tuple(alias.alias_name for alias in aliases.value.aliases) if aliases.value else (),
        aliases.failure,
    )
