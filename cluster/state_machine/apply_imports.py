"""Applies the commands on imported key material.

A key is permanently bound to the first material imported into it, which may be deleted and imported again.
"""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster.crypto.import_token import wraps_directly
from keycluster.cluster.crypto.token import BACKING_KEY_ID_BYTES
from keycluster.cluster.key_specs import KEY_SPECS, SYMMETRIC_DEFAULT, Family
from keycluster.cluster.schema import import_commands as commands
from keycluster.cluster.schema import limits
from keycluster.cluster.schema.command_parts import NO_BACKING_KEY, NewBackingKey
from keycluster.cluster.schema.commands import TIME_MAX
from keycluster.cluster.schema.import_commands import EXISTING_KEY_MATERIAL, NEW_KEY_MATERIAL, Flaw, Material
from keycluster.cluster.schema.records import Imported, ImportSecret, KeyRecord, KeyState, RotationType, load_key
from keycluster.cluster.schema.rotation import change_rotation
from keycluster.cluster.state_machine.describe import current_material_id, days_from, unix_seconds
from keycluster.cluster.state_machine.timekeeping import destruction_held
from keycluster.cluster.state_machine.transition import PROPOSER_BEHIND, Transition, check_public_key
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.wire import operations
from keycluster.cluster.wire.errors import (
    DependencyTimeoutException,
    ExpiredImportTokenException,
    IncorrectKeyMaterialException,
    InvalidCiphertextException,
    InvalidImportTokenException,
    KmsError,
    KMSInvalidStateException,
    LimitExceededException,
    NotFoundException,
    UnsupportedOperationException,
    ValidationException,
)

FINGERPRINT_BYTES: Final = 32
PARAMETERS_BYTES_MAX: Final = 4_096  # An import token and its public key together: 3,100 bytes with RSA-4096.
INVALID_TOKEN: Final = "The import token is not valid, or belongs to another key."  # noqa: S105

WRONG_MATERIAL: Final = (
    "The key material doesn't fit the key spec, or is weak. A private key must be PKCS #8 in DER, not encrypted."
)
_FLAWS: Final[dict[Flaw, tuple[type[KmsError], str]]] = {
    Flaw.NOT_TRIED: (DependencyTimeoutException, PROPOSER_BEHIND),
    Flaw.TOKEN: (InvalidImportTokenException, INVALID_TOKEN),
    Flaw.WRAPPING: (InvalidCiphertextException, ""),
    Flaw.MATERIAL: (IncorrectKeyMaterialException, WRONG_MATERIAL),
}


def get_parameters_for_import(
    transition: Transition, body: commands.GetParametersForImport
) -> operations.GetParametersForImportResponse:
    key = transition.key(body.key)
    check_parameters(key, body, transition.now)
    if body.secret == NO_BACKING_KEY:
        raise DependencyTimeoutException(PROPOSER_BEHIND)
    if not 0 < body.valid_to <= TIME_MAX or len(body.import_token) + len(body.public_key) > PARAMETERS_BYTES_MAX:
        raise ValidationException("The command's parameters are malformed")
    sealed, imported = transition.accept(body.secret, RotationType.INITIAL), imported_of(key)
    secrets = (*imported.secrets, ImportSecret(sealed.id, sealed.token, body.valid_to))
    transition.change_key(key, imported=replace(imported, secrets=secrets))
    return operations.GetParametersForImportResponse(
        key_id=transition.arn(key),
        import_token=body.import_token,
        public_key=body.public_key,
        parameters_valid_to=unix_seconds(body.valid_to),
    )


def check_parameters(key: KeyRecord, body: commands.GetParametersForImport, now: ClusterTime) -> None:
    """Raises KmsError if the wrapping algorithm can't carry this key's material, or the key has too many tokens."""
    is_long = KEY_SPECS[key.spec].family is Family.RSA or (key.spec, body.wrapping_key_spec) == (
        "ECC_NIST_P521",
        "RSA_2048",
    )
    if is_long and wraps_directly(body.wrapping_algorithm):
        raise UnsupportedOperationException(
            f"Key material of {key.spec} is too long for {body.wrapping_algorithm} with {body.wrapping_key_spec}. "
            "Use RSA_AES_KEY_WRAP_SHA_256."
        )
    if len(_valid_secrets(key, now)) >= limits.IMPORT_TOKENS_MAX:
        raise LimitExceededException(f"A key has at most {limits.IMPORT_TOKENS_MAX} import tokens in 24 hours")


def import_key_material(
    transition: Transition, body: commands.ImportKeyMaterial
) -> operations.ImportKeyMaterialResponse:
    """Imports key material. A disabled key that already has its material stays disabled: permission to import doesn't
    imply permission to enable."""
    key, now = transition.key(body.key), transition.now
    _check_members(key, body, now)
    material, before = _material(key, body, now), imported_of(key)
    _check_same(key, body, material)
    backing = NewBackingKey(material.fingerprint[:BACKING_KEY_ID_BYTES], material.token)
    description = before.description if body.key_material_description is None else body.key_material_description
    filled = replace(
        key,
        state=KeyState.ENABLED if key.lacks_material(now) else key.state,
        backing_keys=(transition.accept(backing, RotationType.INITIAL, key.spec),),
        public_key=material.public_key,
        imported=Imported(material.fingerprint, description, body.expires, before.secrets),
    )
    transition.put_key(filled, replacing=key)
    return operations.ImportKeyMaterialResponse(key_id=transition.arn(key), key_material_id=current_material_id(filled))


def _check_members(key: KeyRecord, body: commands.ImportKeyMaterial, now: ClusterTime) -> None:
    if body.expires is not None and not now < body.expires <= days_from(now, limits.MATERIAL_DAYS_MAX):
        raise ValidationException(limits.VALID_TO_TEXT)
    description = body.key_material_description or ""
    limits.check_length(description, "keyMaterialDescription", most=limits.MATERIAL_DESCRIPTION_CHARACTERS_MAX)
    if key.spec != SYMMETRIC_DEFAULT and (body.import_type or description or body.key_material_id):
        raise ValidationException(
            "ImportType, KeyMaterialDescription and KeyMaterialId are valid for symmetric encryption keys only"
        )


def _material(key: KeyRecord, body: commands.ImportKeyMaterial, now: ClusterTime) -> Material:
    """Returns the command's key material, or raises the error that explains why it has none.

    The import token's validity is decided here, because the proposer may not yet have applied its creation or deletion.
    """
    secret = imported_of(key).secret(body.secret_id)
    if body.material is not Flaw.TOKEN and (body.token_valid_to if secret is None else secret.valid_to) <= now:
        raise ExpiredImportTokenException("The import token has expired. GetParametersForImport gives a new one.")
    material = Flaw.TOKEN if secret is None else body.material
    if isinstance(material, Flaw):
        error, text = _FLAWS[material]
        raise error(text)
    if len(material.fingerprint) != FINGERPRINT_BYTES:
        raise ValidationException("The command's fingerprint is malformed")
    check_public_key(material.public_key, key.spec)
    return material


def _check_same(key: KeyRecord, body: commands.ImportKeyMaterial, material: Material) -> None:
    first = imported_of(key).fingerprint
    if first and body.import_type == NEW_KEY_MATERIAL:
        if material.fingerprint == first:
            raise IncorrectKeyMaterialException("The key material is not new: it was imported into this key before.")
        raise UnsupportedOperationException("More than one imported key material in a key is not supported")
    if (first or body.import_type == EXISTING_KEY_MATERIAL) and material.fingerprint != first:
        raise IncorrectKeyMaterialException("The key material is not the one that was imported into this key before.")
    if body.key_material_id not in (None, current_material_id(key)):
        raise IncorrectKeyMaterialException("The key material is not the one that KeyMaterialId names.")


def delete_imported_key_material(
    transition: Transition, body: commands.DeleteImportedKeyMaterial
) -> operations.DeleteImportedKeyMaterialResponse:
    key = transition.key(body.key)
    arn, material_id = transition.arn(key), current_material_id(key)
    if body.key_material_id not in (None, material_id):
        raise NotFoundException(f"{arn} has no key material {body.key_material_id}")
    if key.backing_keys and key.current.token:
        erase_material(transition, key)
    return operations.DeleteImportedKeyMaterialResponse(key_id=arn, key_material_id=material_id)


def delete_expired_key_material(transition: Transition, body: commands.DeleteExpiredKeyMaterial) -> None:
    """Erases expired key material, unless it has been imported again since the command was proposed.

    The material has been unusable since the moment it expired (`KeyRecord.lacks_material`).
    """
    key = load_key(transition.state, body.key_id)
    valid_to = None if key is None else imported_of(key).valid_to
    if key is None or valid_to is None or valid_to > transition.now:
        raise KMSInvalidStateException("The key has no material that has expired")
    if destruction_held(transition.clock):
        raise KMSInvalidStateException("Time has leapt: nothing is destroyed until it is confirmed")
    erase_material(transition, key)


def forget_import_tokens(transition: Transition, body: commands.ForgetImportTokens) -> None:
    key = load_key(transition.state, body.key_id)
    if key is None or (valid := _valid_secrets(key, transition.now)) == imported_of(key).secrets:
        raise KMSInvalidStateException("The key has no import token that has ended")
    transition.change_key(key, imported=replace(imported_of(key), secrets=valid))
    change_rotation(transition.state, erased_at=transition.index)


def imported_of(key: KeyRecord) -> Imported:
    """Returns the key's import state, or an empty one if the key's origin isn't EXTERNAL."""
    return key.imported or Imported()


def _valid_secrets(key: KeyRecord, now: ClusterTime) -> tuple[ImportSecret, ...]:
    return tuple(secret for secret in imported_of(key).secrets if secret.valid_to > now)


def erase_material(transition: Transition, key: KeyRecord) -> None:
    emptied = replace(key.current, token=b"")
    transition.change_key(key, backing_keys=(emptied,), imported=replace(imported_of(key), valid_to=None))
    change_rotation(transition.state, erased_at=transition.index)
