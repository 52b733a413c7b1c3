"""Handlers of writes on imported key material (`cluster/state_machine/keys/imports.py`).

The node that receives the request generates wrapping keys and unwraps material, but only if its own state authorises
the caller. That state may be stale, so the node never rejects a request because of it. It proposes the command without
the wrapping key or the material, and `apply` decides.
"""

from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.authorisation.resolve import resolve
from keycluster.cluster.crypto.blob import RANDOM_BYTES, BlobKey
from keycluster.cluster.crypto.import_token import (
    WRAPPING_ALGORITHMS,
    ImportToken,
    fingerprint,
    make_import_token,
    open_import_token,
    parse_import_token,
    unwrap_material,
)
from keycluster.cluster.crypto.key_pairs import PrivateKey
from keycluster.cluster.crypto.token import BACKING_KEY_BYTES, BACKING_KEY_ID_BYTES, TokenMeta
from keycluster.cluster.key_specs import KEY_SPECS
from keycluster.cluster.schema import limits
from keycluster.cluster.schema.command_parts import NewBackingKey
from keycluster.cluster.schema.commands import TIME_MAX
from keycluster.cluster.schema.keys.imports import (
    DOES_NOT_EXPIRE,
    EXPIRES,
    NEW_KEY_MATERIAL,
    DeleteImportedKeyMaterial,
    Flaw,
    GetParametersForImport,
    ImportKeyMaterial,
    Material,
)
from keycluster.cluster.schema.keys.states import check_key
from keycluster.cluster.state_machine.keys.imports import check_parameters, imported_of
from keycluster.cluster.state_machine.sealed_rows import import_meta, token_meta
from keycluster.cluster.types import MILLISECOND, SECOND, ClusterTime
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import KmsError, UnsupportedOperationException, ValidationException
from keycluster.node.kms.serving import private_key_check
from keycluster.node.kms.serving.caches.cached_key import CachedKey
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.framework.slow import Cost, in_thread, new_key_pair, result_of
from keycluster.node.kms.upkeep.identity.backing_keys import key_token


def get_parameters_for_import(call: Invocation, request: wire.GetParametersForImportRequest) -> GetParametersForImport:
    algorithm = request.wrapping_algorithm
    if algorithm not in WRAPPING_ALGORITHMS:
        raise UnsupportedOperationException(f"WrappingAlgorithm {algorithm} is not supported")
    limits.check_offered("WrappingKeySpec", request.wrapping_key_spec)
    body = GetParametersForImport(request.key_id, algorithm, request.wrapping_key_spec)
    key = _allowed_key(call, body)
    if key is None:
        return body
    try:
        now = call.node.now()
        check_parameters(key.record, body, now)
    except KmsError:
        return body
    wrapping_key, public_key = new_key_pair(call, KEY_SPECS[request.wrapping_key_spec])
    random_bytes, valid_to = call.node.entropy.random_bytes, ClusterTime(now + limits.IMPORT_TOKEN_NS)
    secret_id, secret = random_bytes(BACKING_KEY_ID_BYTES), random_bytes(BACKING_KEY_BYTES)
    under = BlobKey(key.record.key_id, secret_id, secret)
    return replace(
        body,
        secret=NewBackingKey(secret_id, _seal(call, secret, import_meta(key.record, secret_id))),
        valid_to=valid_to,
        import_token=make_import_token(under, wrapping_key, algorithm, valid_to, random_bytes(RANDOM_BYTES)),
        public_key=public_key,
    )


def import_key_material(call: Invocation, request: wire.ImportKeyMaterialRequest) -> ImportKeyMaterial:
    if request.import_type == NEW_KEY_MATERIAL and request.key_material_id is not None:
        raise ValidationException(f"KeyMaterialId is not valid when the ImportType is {NEW_KEY_MATERIAL}")
    token = parse_import_token(request.import_token)
    body = ImportKeyMaterial(
        key=request.key_id,
        secret_id=b"" if token is None else token.blob.backing_key_id,
        token_valid_to=ClusterTime(0) if token is None else token.valid_to,
        material=Flaw.TOKEN if token is None else Flaw.NOT_TRIED,
        expires=_expiry(request),
        import_type=request.import_type,
        key_material_description=request.key_material_description,
        key_material_id=request.key_material_id,
    )
    if token is None or (key := _allowed_key(call, body)) is None:
        return body
    unwrapped = _unwrap(call, key, token, request.encrypted_key_material)
    return replace(body, material=unwrapped if isinstance(unwrapped, Flaw) else _accept(call, key, unwrapped))


def delete_imported_key_material(
    call: Invocation, request: wire.DeleteImportedKeyMaterialRequest
) -> DeleteImportedKeyMaterial:
    return DeleteImportedKeyMaterial(request.key_id, request.key_material_id)


def _expiry(request: wire.ImportKeyMaterialRequest) -> ClusterTime | None:
    valid_to = request.valid_to
    if (valid_to is None) != (request.expiration_model == DOES_NOT_EXPIRE):
        raise ValidationException(f"ValidTo is required when the ExpirationModel is {EXPIRES}, and not valid otherwise")
    if valid_to is None:
        return None
    if not 0 < valid_to < TIME_MAX / SECOND:
        raise ValidationException(limits.VALID_TO_TEXT)
    return ClusterTime(round(valid_to * 1_000) * MILLISECOND)


def _allowed_key(call: Invocation, body: GetParametersForImport | ImportKeyMaterial) -> CachedKey | None:
    """Returns the command's key, or None if, in this node's state, `apply` would reject the key or the caller."""
    node, action = call.node, call.operation.action
    with suppress(KmsError):
        record = resolve(node.view, body.key, call.caller, node.region_record, action=action, aliases=False)
        key = node.cached_key(record.key_id)
        if key is not None:
            node.authoriser.check_command(call.caller, action, key, body)
            check_key(call.operation, record, key.arn, node.view)
        return key
    return None


def _unwrap(call: Invocation, key: CachedKey, token: ImportToken, wrapped: bytes) -> bytes | Flaw:
    record = key.record
    if token.blob.key_id != record.key_id:
        return Flaw.TOKEN
    secret = imported_of(record).secret(token.blob.backing_key_id)
    if secret is None:
        return Flaw.NOT_TRIED
    under = BlobKey(record.key_id, secret.id, key.open(secret.token, import_meta(record, secret.id)))
    wrapping_key = open_import_token(token, under)
    if wrapping_key is None:
        return Flaw.TOKEN
    work = partial(unwrap_material, wrapping_key, token.algorithm, wrapped)
    material = in_thread(call, "unwrapped", Cost.MILLISECONDS, work)
    return Flaw.WRAPPING if material is None else material


def _accept(call: Invocation, key: CachedKey, material: bytes) -> Material | Flaw:
    spec = key.spec
    if spec.is_pair and len(material) in spec.material_bytes:
        module, request = private_key_check.__name__, private_key_check.encode_request(spec, material)
        material = result_of(call, "checked", Cost.SECONDS, lambda helpers: helpers.run_apart(module, request))
    if len(material) not in spec.material_bytes:
        return Flaw.MATERIAL
    public_key = PrivateKey(spec, material).public_der() if spec.is_pair else b""
    known_by = fingerprint(key.record.key_id, public_key or material)
    meta = token_meta(key.record, known_by[:BACKING_KEY_ID_BYTES])
    return Material(known_by, _seal(call, material, meta), public_key)


def _seal(call: Invocation, material: bytes, meta: TokenMeta) -> bytes:
    node = call.node
    return key_token(material, meta, node.keyring, node.region_record.generation, node.entropy)


HANDLERS: Final[dict[str, Handler]] = {
    "GetParametersForImport": get_parameters_for_import,
    "ImportKeyMaterial": import_key_material,
    "DeleteImportedKeyMaterial": delete_imported_key_material,
}
