"""The commands and operations for imported key material."""

from enum import IntEnum
from typing import Annotated, Any, ClassVar, Final, override

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import NO_BACKING_KEY, Body, NewBackingKey, Part
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    Footprint,
    SentBy,
    audited_internal,
    no_details,
    size_only,
    unaudited_internal,
    write,
)
from keycluster.cluster.schema.operation import KeyStates, kms_operation
from keycluster.cluster.types import SECOND, ClusterTime, KeyId
from keycluster.cluster.versions import Since
from keycluster.cluster.wire.errors import DependencyTimeoutException

EXPIRES: Final = "KEY_MATERIAL_EXPIRES"
DOES_NOT_EXPIRE: Final = "KEY_MATERIAL_DOES_NOT_EXPIRE"
NEW_KEY_MATERIAL: Final = "NEW_KEY_MATERIAL"
EXISTING_KEY_MATERIAL: Final = "EXISTING_KEY_MATERIAL"


def expiration_model(valid_to: ClusterTime | None) -> str:
    return DOES_NOT_EXPIRE if valid_to is None else EXPIRES


class GetParametersForImport(Body, frozen=True, tag=190):
    """Stores a new import token's secret. The last four fields are empty if the proposer expects a rejection."""

    since: ClassVar[int] = features.KEY_SPECS_AND_IMPORTS.since

    key: str
    wrapping_algorithm: str
    wrapping_key_spec: str
    secret: NewBackingKey = NO_BACKING_KEY
    valid_to: ClusterTime = ClusterTime(0)
    import_token: bytes = b""
    public_key: bytes = b""

    @override
    def __repr__(self) -> str:
        return f"GetParametersForImport({self.key})"


class Material(Part, frozen=True):
    """Key material that the proposer has unwrapped, checked and sealed."""

    fingerprint: bytes
    token: bytes
    public_key: bytes  # Empty unless the key is a key pair.

    @override
    def __repr__(self) -> str:
        return f"Material(token of {len(self.token)} bytes)"


class Flaw(IntEnum):
    """The reason why a node couldn't unwrap imported key material. Only a caller who may import is told it."""

    NOT_TRIED = 0  # According to the proposer's state, the command will be rejected anyway.
    TOKEN = 1
    WRAPPING = 2
    MATERIAL = 3


class ImportKeyMaterial(Body, frozen=True, tag=191):
    since: ClassVar[int] = features.KEY_SPECS_AND_IMPORTS.since

    key: str
    secret_id: bytes  # This and `token_valid_to` are the import token's unverified claims.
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
        """The expiry in Unix seconds, as in the request, for an audit record that is built from the command."""
        return None if self.expires is None else self.expires / SECOND


class DeleteImportedKeyMaterial(Body, frozen=True, tag=192):
    since: ClassVar[int] = features.KEY_SPECS_AND_IMPORTS.since

    key: str
    key_material_id: str | None


class DeleteExpiredKeyMaterial(Body, frozen=True, tag=193):
    """Internal: erases a key's imported material after it has expired."""

    since: ClassVar[int] = features.KEY_SPECS_AND_IMPORTS.since

    key_id: KeyId
    key_material_id: Annotated[str | None, Since(features.SEVERAL_IMPORTED_MATERIALS.since)] = None
    """None: the key's first material."""


class ForgetImportTokens(Body, frozen=True, tag=194):
    """Internal: deletes the secrets of a key's expired import tokens."""

    since: ClassVar[int] = features.KEY_SPECS_AND_IMPORTS.since

    key_id: KeyId


def _expired_material_details(body: DeleteExpiredKeyMaterial) -> dict[str, Any]:
    return {} if body.key_material_id is None else {"KeyMaterialId": body.key_material_id}


DECLARATIONS: Final = (
    write(
        GetParametersForImport,
        kms_operation(
            "GetParametersForImport",
            "Returns a public key for wrapping key material, and an import token. Valid at any node for 24 hours.",
            KeyStates.NOT_PENDING,
            DependencyTimeoutException,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(keys=(body.key,)),
        recorded={
            "key_id": lambda body: body.key,
            "wrapping_algorithm": lambda body: body.wrapping_algorithm,
            "wrapping_key_spec": lambda body: body.wrapping_key_spec,
        },
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False),
    ),
    write(
        ImportKeyMaterial,
        kms_operation(
            "ImportKeyMaterial",
            "Imports new key material into a key with origin EXTERNAL, or reimports material that it has had.",
            KeyStates.NOT_PENDING,
            DependencyTimeoutException,
            notes="""
            A symmetric key's material has 32 bytes. An HMAC key's is at least as long as the hash, and at most 128
            bytes. An RSA key's public exponent must be at least 65,537 and at most 33 bits long, and its primes must be
            of equal size and not close together.

            Wrap the material with `RSA_AES_KEY_WRAP_SHA_256`, as `keycluster key import` does, or
            `RSA_AES_KEY_WRAP_SHA_1`. Except for RSA keys, `RSAES_OAEP_SHA_256` and `RSAES_OAEP_SHA_1` work too, but
            P-521 then needs a wrapping key larger than `RSA_2048`. PKCS #1 v1.5 is rejected.

            Each material of a symmetric key has its own description and expiry, of at most 365 days. The key's
            `ValidTo` is the earliest, not counting pending material. At most one material is `PENDING_ROTATION`, and
            the key stays usable without it. A multi-Region key's new material is
            `PENDING_MULTI_REGION_IMPORT_AND_ROTATION` until every replica has it. Deleting pending material at the
            primary deletes it at the replicas too. Any other deletion, and each description and expiry, affect only one
            region.
            """,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(keys=(body.key,)),
        recorded={
            "key_id": lambda body: body.key,
            "valid_to": lambda body: body.valid_to,
            "expiration_model": lambda body: body.expiration_model,
            "import_type": lambda body: body.import_type,
            "key_material_description": lambda body: body.key_material_description,
            "key_material_id": lambda body: body.key_material_id,
        },
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    write(
        DeleteImportedKeyMaterial,
        kms_operation(
            "DeleteImportedKeyMaterial",
            "Deletes imported key material immediately. On return, no node of the region uses it.",
            KeyStates.ANY,
            DependencyTimeoutException,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(keys=(body.key,)),
        recorded={"key_id": lambda body: body.key, "key_material_id": lambda body: body.key_material_id},
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    audited_internal(
        DeleteExpiredKeyMaterial,
        grows=False,
        cost=size_only,
        custody=False,
        event="DeleteExpiredKeyMaterial",
        details=_expired_material_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    unaudited_internal(ForgetImportTokens, grows=False, cost=size_only),
)
