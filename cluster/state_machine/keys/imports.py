"""Applies the commands on imported key material.

A key is permanently bound to its first material, and to each one that it has been rotated to. Bound material may be
deleted and imported again, and the key works only while it has all of it. From version 3 on, a symmetric encryption key
can hold one more material, which is pending rotation and not bound yet.
"""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.cluster_time import STANDSTILL_NS_MAX
from keycluster.cluster.crypto.import_token import wraps_directly
from keycluster.cluster.crypto.token import BACKING_KEY_ID_BYTES
from keycluster.cluster.key_specs import KEY_SPECS, SYMMETRIC_DEFAULT, Family, KeySpec
from keycluster.cluster.schema import limits
from keycluster.cluster.schema.command_parts import NO_BACKING_KEY, NewBackingKey
from keycluster.cluster.schema.commands import TIME_MAX
from keycluster.cluster.schema.keys.imports import (
    EXISTING_KEY_MATERIAL,
    NEW_KEY_MATERIAL,
    DeleteExpiredKeyMaterial,
    DeleteImportedKeyMaterial,
    Flaw,
    ForgetImportTokens,
    GetParametersForImport,
    ImportKeyMaterial,
    Material,
)
from keycluster.cluster.schema.keys.records import (
    BackingKey,
    Imported,
    ImportSecret,
    KeyRecord,
    KeyState,
    RotationType,
    load_key,
)
from keycluster.cluster.schema.multi_region.records import check_not_restoring, is_primary, is_replica, replicas_have
from keycluster.cluster.schema.region.rotation import change_rotation
from keycluster.cluster.schema.thefts.records import load_theft
from keycluster.cluster.state_machine.keys.descriptions import (
    current_material_id,
    days_from,
    key_material_id,
    unix_seconds,
)
from keycluster.cluster.state_machine.keys.disabled_material import is_disabled
from keycluster.cluster.state_machine.keys.material import (
    drop_pending,
    hold,
    make_current,
    put_material,
)
from keycluster.cluster.state_machine.multi_region.settle import shared_of, with_discarded
from keycluster.cluster.state_machine.region.clock import check_waited
from keycluster.cluster.state_machine.region.time_correction import awaits_sweep
from keycluster.cluster.state_machine.transition import PROPOSER_BEHIND, Handlers, Transition, check_public_key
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
from keycluster.cluster.wire.material_ids import material_digest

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
    transition: Transition, body: GetParametersForImport
) -> operations.GetParametersForImportResponse:
    key = transition.key(body.key)
    check_parameters(key, body, transition.now)
    if body.secret == NO_BACKING_KEY:
        raise DependencyTimeoutException(PROPOSER_BEHIND)
    if not 0 < body.valid_to <= TIME_MAX or len(body.import_token) + len(body.public_key) > PARAMETERS_BYTES_MAX:
        raise ValidationException("The command's parameters are malformed")
    is_ahead = body.valid_to > transition.now + limits.IMPORT_TOKEN_NS + STANDSTILL_NS_MAX
    if (is_ahead and transition.clock.is_correctable) or awaits_sweep(transition.state, key.key_id):
        raise DependencyTimeoutException("The region is correcting its time: try again")
    sealed, imported = transition.accept(body.secret, RotationType.INITIAL), imported_of(key)
    secrets = (*imported.secrets, ImportSecret(sealed.id, sealed.token, body.valid_to))
    transition.change_key(key, imported=replace(imported, secrets=secrets))
    return operations.GetParametersForImportResponse(
        key_id=transition.arn(key),
        import_token=body.import_token,
        public_key=body.public_key,
        parameters_valid_to=unix_seconds(body.valid_to),
    )


def check_parameters(key: KeyRecord, body: GetParametersForImport, now: ClusterTime) -> None:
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


def import_key_material(transition: Transition, body: ImportKeyMaterial) -> operations.ImportKeyMaterialResponse:
    """Imports key material. A disabled key that already has its material stays disabled: permission to import doesn't
    imply permission to enable."""
    key, now = transition.key(body.key), transition.now
    _check_members(key, body, now)
    # A correction of the region's time has ended the import tokens, but the key's row may still have them.
    if awaits_sweep(transition.state, key.key_id):
        raise InvalidImportTokenException(INVALID_TOKEN)
    material = _material(key, body, now)

    # The id comes from the fingerprint, so the key recognises its material even after that was deleted.
    backing_id = material.fingerprint[:BACKING_KEY_ID_BYTES]
    known = next((one for one in key.materials if one.id == backing_id), None)
    default_type = EXISTING_KEY_MATERIAL if key.backing_keys or is_replica(key) else NEW_KEY_MATERIAL
    if (body.import_type or default_type) == NEW_KEY_MATERIAL:
        _check_new(transition, key, material)
    elif known is None or (known.is_foreign and key.spec != SYMMETRIC_DEFAULT):
        # Only a symmetric encryption key can have a second material: other keys' ciphertexts and MACs don't name
        # theirs. So those keys refuse foreign material too.
        raise _unknown_material(key)
    if body.key_material_id is not None and (known is None or body.key_material_id != material_id_of(key, known)):
        raise IncorrectKeyMaterialException("The key material is not the one that KeyMaterialId names.")

    new = transition.accept(NewBackingKey(backing_id, material.token), RotationType.INITIAL, key.spec)
    if known is not None and transition.version >= features.SEVERAL_IMPORTED_MATERIALS.since:
        # The archive needn't get a renewed material again.
        is_renewal = transition.version >= features.ARCHIVE.since and known.is_usable(now)
        new = replace(known, token=new.token, index=known.index if is_renewal else new.index)
    description = body.key_material_description
    if description is None and known is not None:
        description = known.description
    new = replace(new, description=description, valid_to=body.expires, is_foreign=False)

    # Further material is pending until the key is rotated to it.
    filled = hold(key, new) if known is None and key.backing_keys else put_material(key, new)
    # The primary has already rotated to this material, and this region couldn't follow without it.
    if known is not None and known.is_foreign and shared_of(key).config.current == backing_id:
        filled = make_current(filled, backing_id)
    if filled.backing_keys[0].id == backing_id:  # These fields describe the key's first material.
        imported = replace(imported_of(filled), fingerprint=material.fingerprint)
        filled = replace(filled, public_key=material.public_key, imported=imported)
    # The key was PendingImport to its callers, and the import that completes it leaves it Enabled.
    if key.state is KeyState.DISABLED and key.lacks_material(now) and not filled.lacks_material(now):
        filled = replace(filled, state=KeyState.ENABLED)
    transition.put_key(filled, replacing=key)
    return operations.ImportKeyMaterialResponse(key_id=transition.arn(key), key_material_id=material_id_of(filled, new))


def _check_members(key: KeyRecord, body: ImportKeyMaterial, now: ClusterTime) -> None:
    if body.expires is not None and not now < body.expires <= days_from(now, limits.MATERIAL_DAYS_MAX):
        raise ValidationException(limits.VALID_TO_TEXT)
    description = body.key_material_description or ""
    limits.check_length(description, "keyMaterialDescription", most=limits.MATERIAL_DESCRIPTION_CHARACTERS_MAX)
    if key.spec != SYMMETRIC_DEFAULT and (body.import_type or description or body.key_material_id):
        raise ValidationException(
            "ImportType, KeyMaterialDescription and KeyMaterialId are valid for symmetric encryption keys only"
        )


def wrong_length(spec: KeySpec) -> str:
    """Returns the message for secret key material that doesn't have the spec's length."""
    sizes = spec.material_bytes
    size = f"exactly {sizes[0]}" if len(sizes) == 1 else f"{sizes[0]} to {sizes[-1]}"
    return f"The key material has the wrong length: for {spec.name} it must be {size} raw bytes, not Base64 or hex."


def _material(key: KeyRecord, body: ImportKeyMaterial, now: ClusterTime) -> Material:
    """Returns the command's key material, or raises the error that explains why it has none.

    The import token's validity is decided here, because the proposer may not yet have applied its creation or deletion.
    """
    secret = imported_of(key).secret(body.secret_id)
    if body.material is not Flaw.TOKEN and (body.token_valid_to if secret is None else secret.valid_to) <= now:
        raise ExpiredImportTokenException("The import token has expired. GetParametersForImport gives a new one.")
    material = Flaw.TOKEN if secret is None else body.material
    if material is Flaw.MATERIAL and not KEY_SPECS[key.spec].is_pair:
        raise IncorrectKeyMaterialException(
            wrong_length(KEY_SPECS[key.spec]), until=(features.MATERIAL_LENGTH_ERROR.since, WRONG_MATERIAL)
        )
    if isinstance(material, Flaw):
        error, text = _FLAWS[material]
        raise error(text)
    if len(material.fingerprint) != FINGERPRINT_BYTES:
        raise ValidationException("The command's fingerprint is malformed")
    check_public_key(material.public_key, key.spec)
    return material


def _check_new(transition: Transition, key: KeyRecord, material: Material) -> None:
    backing_id = material.fingerprint[:BACKING_KEY_ID_BYTES]
    if is_replica(key):
        raise UnsupportedOperationException(
            f"{transition.arn(key)} is not a multi-region primary key. Import new key material into the primary key, "
            f"and then into this replica with ImportType {EXISTING_KEY_MATERIAL}."
        )
    check_not_restoring(transition.state, key)
    if key.backing_key(backing_id) is not None:
        raise IncorrectKeyMaterialException("The key material is not new: it was imported into this key before.")
    if key.backing_keys and transition.version < features.SEVERAL_IMPORTED_MATERIALS.since:
        raise UnsupportedOperationException("More than one imported key material in a key is not supported")
    if key.held:
        raise KMSInvalidStateException(
            f"New key material (id: {key_material_id(key.key_id, backing_id)}) cannot be imported into KMS key "
            f"{transition.arn(key)}, because another key material (id: {material_id_of(key, key.held[0])}) is pending "
            "rotation."
        )


def _unknown_material(key: KeyRecord) -> KmsError:
    if is_replica(key):
        return IncorrectKeyMaterialException(
            "The key material is not one that this replica knows from its primary key. Import it there first, and "
            "allow a few seconds for replication."
        )
    text = "The key material is not the one that was imported into this key before."
    if key.spec != SYMMETRIC_DEFAULT:
        return IncorrectKeyMaterialException(text)
    return IncorrectKeyMaterialException(
        f"The key material was not imported into this key before. New material needs ImportType {NEW_KEY_MATERIAL}.",
        until=(features.SEVERAL_IMPORTED_MATERIALS.since, text),
    )


def rotate_to_pending(transition: Transition, key: KeyRecord) -> KeyRecord:
    """Returns the key encrypting with its pending material.

    Raises KMSInvalidStateException if there is none, if it is disabled, or if a replica hasn't reported that it has it.
    """
    now = transition.now
    for one in key.materials:
        if not one.is_bound and one.is_usable(now) and replicas_have(key, one.id):
            if is_disabled(key, material_id := material_digest(key.key_id, one.id)):
                raise KMSInvalidStateException(
                    f"{transition.arn(key)} key material {material_id.hex()} is pending rotation, but is disabled. "
                    "Delete it and import other material."
                )
            # Theft rule T1. The rotation would renew its date, and another import its index, so it would count as new.
            if (theft := load_theft(transition.state)) is not None and theft.contained and theft.exposes(one):
                raise KMSInvalidStateException(
                    f"{transition.arn(key)} key material {material_id.hex()} is pending rotation, but a theft has "
                    "exposed it. Delete it and import other material."
                )
            return make_current(key, one.id, rotation=RotationType.ON_DEMAND, created=now)
    raise KMSInvalidStateException(f"No available key material pending rotation for the key: {transition.arn(key)}.")


def delete_imported_key_material(
    transition: Transition, body: DeleteImportedKeyMaterial
) -> operations.DeleteImportedKeyMaterialResponse:
    key = transition.key(body.key)
    arn, material_id = transition.arn(key), body.key_material_id
    if material_id is None:
        material_id = current_material_id(key)
    material = find_material(key, material_id)
    if material is None and body.key_material_id is not None:
        raise NotFoundException(f"{arn} has no key material {body.key_material_id}")
    if material is not None and not material.is_bound and not is_replica(key):
        check_not_restoring(transition.state, key)  # The key may have been rotated to it after the backup.
    if material is not None and (material.token or material.held):
        erase_material(transition, key, material)
    return operations.DeleteImportedKeyMaterialResponse(key_id=arn, key_material_id=material_id)


def delete_expired_key_material(transition: Transition, body: DeleteExpiredKeyMaterial) -> None:
    """Erases expired key material, unless it has been imported again since the command was proposed.

    The material has been unusable since the moment it expired (`BackingKey.is_usable`).
    """
    key = load_key(transition.state, body.key_id)
    material = None if key is None else find_material(key, body.key_material_id)
    if key is None or material is None or material.valid_to is None or material.valid_to > transition.now:
        raise KMSInvalidStateException("The key has no material that has expired")
    check_waited(transition, key.key_id, material.valid_to)
    erase_material(transition, key, material)


def expiry_commands(key: KeyRecord, now: ClusterTime, version: int) -> list[DeleteExpiredKeyMaterial]:
    """Returns a command for each of the key's expired materials."""
    is_named = version >= features.SEVERAL_IMPORTED_MATERIALS.since
    return [
        DeleteExpiredKeyMaterial(key.key_id, material_id_of(key, one) if is_named else None)
        for one in key.materials
        if one.valid_to is not None and one.valid_to <= now
    ]


def forget_import_tokens(transition: Transition, body: ForgetImportTokens) -> None:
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


def material_id_of(key: KeyRecord, material: BackingKey) -> str | None:
    """Returns the `KeyMaterialId`, which only the materials of symmetric encryption keys have."""
    return key_material_id(key.key_id, material.id) if key.spec == SYMMETRIC_DEFAULT else None


def find_material(key: KeyRecord, material_id: str | None) -> BackingKey | None:
    """Returns the material with this `KeyMaterialId`, or the key's first material if `material_id` is None."""
    return next((one for one in key.materials if material_id in (None, material_id_of(key, one))), None)


def erase_material(transition: Transition, key: KeyRecord, material: BackingKey) -> None:
    """Erases one material. The key remembers it for a reimport if it is bound, or if the key is a replica."""
    erased = put_material(key, replace(material, token=b"", valid_to=None))
    if is_primary(key) and not material.is_bound and transition.version >= features.DISCARDED_MATERIAL.since:
        erased = with_discarded(transition.state, erased, material.id, transition.now)
    transition.put_key(erased if is_replica(key) else drop_pending(erased, material.id), replacing=key)
    change_rotation(transition.state, erased_at=transition.index)


HANDLERS: Final[Handlers] = {
    GetParametersForImport: get_parameters_for_import,
    ImportKeyMaterial: import_key_material,
    DeleteImportedKeyMaterial: delete_imported_key_material,
    DeleteExpiredKeyMaterial: delete_expired_key_material,
    ForgetImportTokens: forget_import_tokens,
}
