"""The commands on imported key material, with tags from 190 on."""

from enum import IntEnum
from typing import ClassVar, Final

from keycluster.cluster.key_specs import SINCE
from keycluster.cluster.schema.command_parts import NO_BACKING_KEY, Body, NewBackingKey, Part
from keycluster.cluster.types import SECOND, ClusterTime, KeyId

EXPIRES: Final = "KEY_MATERIAL_EXPIRES"
DOES_NOT_EXPIRE: Final = "KEY_MATERIAL_DOES_NOT_EXPIRE"
NEW_KEY_MATERIAL: Final = "NEW_KEY_MATERIAL"
EXISTING_KEY_MATERIAL: Final = "EXISTING_KEY_MATERIAL"


def expiration_model(valid_to: ClusterTime | None) -> str:
    return DOES_NOT_EXPIRE if valid_to is None else EXPIRES


class GetParametersForImport(Body, frozen=True, tag=190):
    """The last four members stay empty if the proposer expects a refusal."""

    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True

    key: str
    wrapping_algorithm: str
    wrapping_key_spec: str
    secret: NewBackingKey = NO_BACKING_KEY
    valid_to: ClusterTime = ClusterTime(0)
    import_token: bytes = b""
    public_key: bytes = b""

    def __repr__(self) -> str:
        return f"GetParametersForImport({self.key})"


class Material(Part, frozen=True):
    """Key material that the proposer has unwrapped, checked and sealed."""

    fingerprint: bytes
    token: bytes
    public_key: bytes  # Of a key pair.

    def __repr__(self) -> str:
        return f"Material(token of {len(self.token)} bytes)"


class Flaw(IntEnum):
    """Why the proposer has no material. `apply` tells it only to a caller who may import."""

    NOT_TRIED = 0  # By the proposer's state the command is refused anyway.
    TOKEN = 1
    WRAPPING = 2
    MATERIAL = 3


class ImportKeyMaterial(Body, frozen=True, tag=191):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True

    key: str
    secret_id: bytes  # What the import token claims. So is the next.
    token_valid_to: ClusterTime
    material: Material | Flaw
    expires: ClusterTime | None
    import_type: str | None
    key_material_description: str | None
    key_material_id: str | None

    @property
    def expiration_model(self) -> str:
        return expiration_model(self.expires)

    @property
    def valid_to(self) -> float | None:
        """In seconds, as the request had it: for an audit record that is made from the command."""
        return None if self.expires is None else self.expires / SECOND


class DeleteImportedKeyMaterial(Body, frozen=True, tag=192):
    since: ClassVar[int] = SINCE

    key: str
    key_material_id: str | None


class DeleteExpiredKeyMaterial(Body, frozen=True, tag=193):
    """The region's own."""

    since: ClassVar[int] = SINCE

    key_id: KeyId


class ForgetImportTokens(Body, frozen=True, tag=194):
    """The region's own: deletes the secrets of the key's import tokens that have ended."""

    since: ClassVar[int] = SINCE

    key_id: KeyId
