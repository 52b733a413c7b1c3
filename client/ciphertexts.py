"""Reads which key and key material a ciphertext needs, without decrypting it and without a call."""

import base64
from collections.abc import Buffer
from dataclasses import dataclass, replace
from io import BytesIO
from typing import BinaryIO, Final

from keycluster.client.envelope.decryptor import HEADER_PORTION_BYTES, HeaderReader
from keycluster.client.envelope.format import PROVIDER, VERSION, EncryptedDataKey
from keycluster.client.errors import EnvelopeError
from keycluster.cluster.crypto.blob import Blob, BlobMalformed, parse_blob
from keycluster.cluster.wire.arn import Arn
from keycluster.cluster.wire.material_ids import material_digest

_MESSAGE_STARTS: Final = (bytes([VERSION]), b"\x01\x80")
"""The header's parser explains that it doesn't support the second, which is format version 1."""


@dataclass(frozen=True, slots=True)
class CiphertextKey:
    """The key that a ciphertext names. Nothing in it is authenticated until the ciphertext is decrypted."""

    key_id: str | None
    """None for a message's data key that no KMS key encrypted."""
    key_material_id: str | None
    """None if it is unknown: for a key in a custom key store, an RSA key, or a key of another service."""
    key_arn: str | None = None
    """Only an envelope message has it."""


def inspect_ciphertext(ciphertext: Buffer | str | BinaryIO) -> tuple[CiphertextKey, ...]:
    """Returns the key and material of a ciphertext blob, or of each data key of an envelope message. It makes no call.

    `ciphertext` is bytes, a string in Base64, or a file in binary mode, of which only the header is read. Raises
    `ValueError` for anything else, such as an RSA ciphertext, which doesn't name its key.
    """
    if isinstance(ciphertext, str):
        try:
            ciphertext = base64.b64decode("".join(ciphertext.split()), validate=True)
        except ValueError:
            raise ValueError("the text is not Base64") from None
    file = BytesIO(ciphertext) if isinstance(ciphertext, Buffer) else ciphertext
    start = b""
    while len(start) < HEADER_PORTION_BYTES and (portion := file.read(HEADER_PORTION_BYTES)):  # Longer than any blob.
        start += portion
    if start.startswith(_MESSAGE_STARTS):
        return tuple(map(_of_data_key, _data_keys(start, file)))
    try:
        return (_of_blob(start),)
    except BlobMalformed:
        raise ValueError("this is neither an envelope message nor a whole ciphertext of a symmetric key") from None


def _data_keys(portion: bytes, file: BinaryIO) -> tuple[EncryptedDataKey, ...]:
    reader = HeaderReader()
    try:
        while (header := reader.feed(portion)) is None:
            if not (portion := file.read(HEADER_PORTION_BYTES)):
                reader.finish()
    except EnvelopeError as error:
        raise ValueError(str(error)) from None
    return header.keys


def _of_blob(content: bytes) -> CiphertextKey:
    blob = parse_blob(content)
    # A custom key store's blobs have the same header for all of a key's materials. Only its HSMs can tell them apart.
    material = material_digest(blob.key_id, blob.backing_key_id).hex() if isinstance(blob, Blob) else None
    return CiphertextKey(blob.key_id, material)


def _of_data_key(data_key: EncryptedDataKey) -> CiphertextKey:
    name = data_key.provider_info.decode(errors="replace")
    arn = Arn.parse(name) if data_key.provider == PROVIDER else None
    key_id = arn.resource.removeprefix("key/") if arn and arn.resource.startswith("key/") else None
    try:
        found = _of_blob(data_key.ciphertext)
    except BlobMalformed:
        found = CiphertextKey(key_id, None)
    return replace(found, key_arn=name) if key_id and key_id == found.key_id else found
