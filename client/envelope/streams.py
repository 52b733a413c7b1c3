"""Envelope-encrypts and decrypts files of any size, in bounded memory and off the event loop.

Each message gets a new data key from GenerateDataKey, unless there is a data key cache. Worker threads process chunks
of `PORTION_BYTES`, and also read and write blocking files. Async files are awaited between chunks. For the blocking
client, the calling thread takes the place of the workers.
"""

import base64
import binascii
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Protocol

from keycluster.client.calls import to_bytes
from keycluster.client.envelope.data_keys import DataKey, DataKeyCache
from keycluster.client.envelope.decryptor import BodyReader, HeaderReader
from keycluster.client.envelope.encryptor import MessageEncryptor
from keycluster.client.envelope.files import AnySink, AnySource, FileAdapter, in_thread
from keycluster.client.envelope.format import (
    FRAME_BYTES_DEFAULT,
    FRAME_BYTES_MAX_DEFAULT,
    MESSAGE_ID_BYTES,
    PROVIDER,
    PUBLIC_KEY_NAME,
    RESERVED_PREFIX,
    EncryptedDataKey,
    Header,
    Suite,
    reject_ciphertext_blob,
)
from keycluster.client.envelope.keys import DATA_KEY_BYTES, Signer
from keycluster.client.envelope.regions import RegionList
from keycluster.client.envelope.results import EnvelopeResult, Progress
from keycluster.client.environment import REAL, ClientEnvironment
from keycluster.client.errors import (
    DeadlineExceeded,
    EnvelopeError,
    InvalidCiphertextException,
    KmsError,
    NodeNotTrusted,
    NodesUnreachable,
)
from keycluster.client.redaction import SecretBytes
from keycluster.client.related_keys import are_related, is_alias
from keycluster.cluster.wire.operations import DecryptResponse, GenerateDataKeyResponse

PORTION_BYTES = 1024 * 1024
HOP_S = 0.02
"""How long a worker copies between blocking files before it returns for progress reports and cancellation. A hop for
each chunk would cost a tenth of the time."""


class DataKeys(Protocol):
    """The part of a client that envelope encryption needs."""

    async def generate_data_key(
        self, *, key_id: str, encryption_context: dict[str, str] | None = None, number_of_bytes: int | None = None
    ) -> GenerateDataKeyResponse: ...

    async def decrypt(
        self,
        *,
        ciphertext_blob: bytes | None = None,
        encryption_context: dict[str, str] | None = None,
        key_id: str | None = None,
    ) -> DecryptResponse: ...


async def encrypt_stream(
    keys: DataKeys,
    source: AnySource,
    sink: AnySink,
    *,
    key_id: str,
    encryption_context: Mapping[str, str] | None = None,
    suite: Suite = Suite.SIGNED,
    frame_bytes: int = FRAME_BYTES_DEFAULT,
    plaintext_bytes: int | None = None,
    progress: Progress | None = None,
    cache: DataKeyCache | None = None,
    environment: ClientEnvironment = REAL,
) -> EnvelopeResult:
    """Reads all of `source` and writes one message. Raises the errors of `generate_data_key` and of the files.

    With `plaintext_bytes`, raises `EnvelopeError` if the source has a different length; the output is then incomplete
    and won't decrypt. Only a message with `plaintext_bytes` may use a data key from `cache`.
    """
    if plaintext_bytes is not None and plaintext_bytes < 0:
        raise ValueError(f"plaintext_bytes must be 0 or more, not {plaintext_bytes}")
    context = _own_context(encryption_context)
    encryptor, key_arn = await _start_message(
        keys,
        key_id,
        context,
        suite=Suite(suite),
        frame_bytes=frame_bytes,
        plaintext_bytes=plaintext_bytes,
        cache=cache,
        environment=environment,
    )
    copy = _StreamCopier(FileAdapter(source, "read"), FileAdapter(sink, "write"), progress)

    def encrypt(portion: bytes) -> bytes:
        if plaintext_bytes is not None and copy.bytes_read > plaintext_bytes:
            raise EnvelopeError(f"the source has more than the {plaintext_bytes} bytes that were announced")
        return encryptor.update(portion)

    await copy.write(encryptor.header)
    await copy.run(encrypt)
    if plaintext_bytes is not None and copy.bytes_read < plaintext_bytes:
        raise EnvelopeError(f"the source has {copy.bytes_read} bytes; {plaintext_bytes} were announced")
    await copy.write(await in_thread(encryptor.finish))
    return EnvelopeResult(key_arn, context, Suite(suite), copy.bytes_read, copy.bytes_written)


async def decrypt_stream(
    keys: DataKeys,
    source: AnySource,
    sink: AnySink,
    *,
    key_id: str | None = None,
    encryption_context: Mapping[str, str] | None = None,
    frame_bytes_max: int = FRAME_BYTES_MAX_DEFAULT,
    progress: Progress | None = None,
    cache: DataKeyCache | None = None,
    regions: RegionList[DataKeys] | None = None,
) -> EnvelopeResult:
    """Reads one message from `source`, and writes each frame's plaintext once it is authenticated.

    If this raises, discard the output: the signature comes last, and an attacker may have truncated the message. With
    `key_id`, only a data key under that key is used. The message must have been encrypted with all pairs of
    `encryption_context`, whether or not it stores them. Raises `EnvelopeError` if the message is incomplete or fails
    verification, and the `KmsError` of `decrypt`. `regions` are asked in place of `keys`, each for its own related key.
    """
    copy = _StreamCopier(FileAdapter(source, "read"), FileAdapter(sink, "write"), progress)
    reader = HeaderReader()
    while (header := reader.feed(portion := await copy.read())) is None:
        if not portion:
            reader.finish()
    unwritten = _unwritten(header, encryption_context)
    data_key, key_arn = await _unwrap(regions or RegionList({"": keys}), header, key_id, unwritten, cache)
    body = await in_thread(lambda: reader.unlock(data_key, frame_bytes_max=frame_bytes_max, unwritten=unwritten))
    await copy.write(await in_thread(lambda: body.feed(b"")))
    await copy.run(body.feed)
    body.finish()
    context = {name: value for name, value in header.context.items() if name != PUBLIC_KEY_NAME} | unwritten
    return EnvelopeResult(key_arn, context, header.suite, copy.bytes_written, copy.bytes_read)


async def encrypt_text(
    keys: DataKeys,
    plaintext: bytes,
    *,
    key_id: str,
    encryption_context: Mapping[str, str] | None = None,
    suite: Suite = Suite.SIGNED,
    cache: DataKeyCache | None = None,
    environment: ClientEnvironment = REAL,
) -> str:
    """Encrypts `plaintext` into a message like `encrypt_stream`'s, and returns it as Base64."""
    plaintext = to_bytes("plaintext", plaintext)
    context = _own_context(encryption_context)
    encryptor, _ = await _start_message(
        keys,
        key_id,
        context,
        suite=Suite(suite),
        frame_bytes=FRAME_BYTES_DEFAULT,
        plaintext_bytes=len(plaintext),
        cache=cache,
        environment=environment,
    )
    message = encryptor.header + encryptor.update(plaintext) + encryptor.finish()
    return base64.b64encode(message).decode()


async def decrypt_text(
    keys: DataKeys,
    text: str | bytes,
    *,
    key_id: str | None = None,
    encryption_context: Mapping[str, str] | None = None,
    cache: DataKeyCache | None = None,
    regions: RegionList[DataKeys] | None = None,
) -> bytes:
    """Decrypts a string from `encrypt_text`. Arguments and errors are those of `decrypt_stream`."""
    encoded = b"".join((text.encode("ascii", "replace") if isinstance(text, str) else to_bytes("text", text)).split())
    reject_ciphertext_blob(encoded)
    try:
        message = base64.b64decode(encoded, validate=True)
    except binascii.Error, ValueError:
        raise EnvelopeError("the text is not Base64, or is truncated") from None
    if base64.b64encode(message) != encoded:  # The signature can't tell two encodings of one message apart.
        raise EnvelopeError("the text is not Base64 in canonical form")
    reader = HeaderReader()
    header = reader.feed(message)
    if header is None:
        raise EnvelopeError("the message ends too early")
    unwritten = _unwritten(header, encryption_context)
    data_key, _ = await _unwrap(regions or RegionList({"": keys}), header, key_id, unwritten, cache)
    frame_bytes_max = max(len(message), header.frame_bytes)
    body: BodyReader = reader.unlock(data_key, frame_bytes_max=frame_bytes_max, unwritten=unwritten)
    plaintext = body.feed(b"")
    body.finish()
    return plaintext


class _StreamCopier:
    """Copies chunks from a source through a transform to a sink."""

    def __init__(self, source: FileAdapter, sink: FileAdapter, progress: Progress | None) -> None:
        self._source = source
        self._sink = sink
        self._progress = progress
        self._is_exhausted = False
        self.bytes_read = 0
        self.bytes_written = 0

    async def run(self, step: Callable[[bytes], bytes]) -> None:
        """Copies chunks until the source is exhausted."""
        if self._source.is_async or self._sink.is_async:
            while portion := await self._read():
                await self.write(await in_thread(partial(step, portion)))
                self._report(self.bytes_read)
        else:
            while not self._is_exhausted:
                for bytes_read in await in_thread(partial(self._copy_blocking, step)):
                    self._report(bytes_read)

    def _copy_blocking(self, step: Callable[[bytes], bytes]) -> list[int]:
        """Copies chunks while the source keeps up, for about `HOP_S`. Returns the progress after each."""
        progress: list[int] = []
        deadline = time.monotonic() + HOP_S
        while portion := self._source.read_blocking(PORTION_BYTES):
            self.bytes_read += len(portion)
            self._sink.write_blocking(made := step(portion))
            self.bytes_written += len(made)
            progress.append(self.bytes_read)
            if len(portion) < PORTION_BYTES or time.monotonic() >= deadline:
                return progress
            del portion, made  # The next chunk can then reuse their memory.
        self._is_exhausted = True
        return progress

    async def read(self) -> bytes:
        """Reads a chunk outside `run`. Returns no bytes at the end."""
        portion = await self._read()
        self._report(self.bytes_read)
        return portion

    async def _read(self) -> bytes:
        if self._source.is_async:
            portion = await self._source.read(PORTION_BYTES)
        else:
            portion = await in_thread(lambda: self._source.read_blocking(PORTION_BYTES))
        self.bytes_read += len(portion)
        return portion

    async def write(self, content: bytes) -> None:
        if self._sink.is_async:
            await self._sink.write(content)
        else:
            await in_thread(lambda: self._sink.write_blocking(content))
        self.bytes_written += len(content)

    def _report(self, bytes_read: int) -> None:
        if self._progress is not None:
            self._progress(bytes_read)


def _checked_context(given: Mapping[str, str] | None) -> dict[str, str]:
    context = dict(given or {})
    for part in (*context, *context.values()):
        if not isinstance(part, str):
            raise TypeError(f"encryption_context must contain only strings, not {type(part).__name__}")
    return context


def _own_context(given: Mapping[str, str] | None) -> dict[str, str]:
    context = _checked_context(given)
    for name in context:
        if name.startswith(RESERVED_PREFIX):
            raise EnvelopeError(f"names that start with {RESERVED_PREFIX} are reserved: {name}")
    return context


async def _start_message(
    keys: DataKeys,
    key_id: str,
    context: dict[str, str],
    *,
    suite: Suite,
    frame_bytes: int,
    plaintext_bytes: int | None,
    cache: DataKeyCache | None,
    environment: ClientEnvironment,
) -> tuple[MessageEncryptor, str]:
    """Returns an encryptor with a new or cached data key, and the ARN of the KMS key that wraps it."""
    ask = partial(_new_data_key, keys, key_id, context, suite, environment)
    if cache is None:
        data_key = await ask()
    else:
        data_key = await cache.to_encrypt(
            ask, key_id=key_id, context=context, suite=suite, plaintext_bytes=plaintext_bytes
        )
    encryptor = MessageEncryptor(
        suite=suite,
        data_key=data_key.plaintext,
        encrypted_data_keys=(EncryptedDataKey(PROVIDER, data_key.key_arn.encode(), data_key.ciphertext),),
        context=data_key.context,
        signer=None if data_key.signing_key is None else Signer(data_key.signing_key),
        message_id=environment.random_bytes(MESSAGE_ID_BYTES),
        frame_bytes=frame_bytes,
    )
    return encryptor, data_key.key_arn


async def _new_data_key(
    keys: DataKeys, key_id: str, context: dict[str, str], suite: Suite, environment: ClientEnvironment
) -> DataKey:
    signing_key = environment.new_signing_key() if suite is Suite.SIGNED else None
    whole_context = context if signing_key is None else {**context, PUBLIC_KEY_NAME: Signer(signing_key).public_key}
    made = await keys.generate_data_key(
        key_id=key_id, encryption_context=whole_context or None, number_of_bytes=DATA_KEY_BYTES
    )
    return DataKey(SecretBytes(made.plaintext), made.ciphertext_blob, made.key_id, whole_context, signing_key)


def _unwritten(header: Header, required: Mapping[str, str] | None) -> dict[str, str]:
    """Returns the pairs of the required encryption context that the message's header doesn't store.

    They may still be needed to decrypt the data key. Raises `EnvelopeError` if the header has a different value.
    """
    unwritten = {}
    for name, value in _checked_context(required).items():
        found = header.context.get(name)
        if found is None:
            unwritten[name] = value
        elif found != value:
            raise _lacks(name)
    return unwritten


def _lacks(name: str) -> EnvelopeError:
    return EnvelopeError(f"the message's encryption context lacks the required pair for {name!r}")


async def _unwrap(
    regions: RegionList[DataKeys],
    header: Header,
    key_id: str | None,
    unwritten: Mapping[str, str],
    cache: DataKeyCache | None,
) -> tuple[bytes, str]:
    """Returns the first data key that a region decrypts, with its KMS key's ARN there, or raises the first error.

    Each encrypted data key must decrypt under the KMS key that the message names for it, or under a related key.
    An alias goes to the region, which checks it against that key. Resolving it here would need kms:DescribeKey.
    """
    failures: list[tuple[str, Exception]] = []
    alias = key_id if key_id is not None and is_alias(key_id) else None
    context, candidates = {**header.context, **unwritten}, _candidates(header, None if alias else key_id)
    for region, client in regions.in_order():
        for named, blob in candidates:
            arn = regions.arn_to_ask(region, named)
            if arn is None:
                continue
            ask = partial(_open_data_key, client, arn, alias and regions.alias_to_ask(region, alias), blob, context)
            try:
                if cache is None:
                    return await ask(), arn
                return await cache.to_decrypt(ask, key_arn=arn, alias=alias, ciphertext=blob, context=context), arn
            except KmsError as refusal:
                failures.append((arn, refusal))
            except (DeadlineExceeded, NodesUnreachable, NodeNotTrusted) as error:
                if not regions.has_fallback:
                    raise
                regions.note_outage(region)
                failures.append((arn, error))
                break
    if not failures:
        text = f"no data key of the message is from {key_id or 'a KMS key'}"
        if others := sorted({key.provider for key in header.keys} - {PROVIDER}):
            text += f". Only the Encryption SDK reads those of the providers {others!r:.200}"
        raise EnvelopeError(text)
    first = failures[0][1]
    for arn, other in failures[1:]:
        first.add_note(
            f"with {arn}: {other!r}" if regions.has_fallback else f"another data key of the message: {other!r}"
        )
    if unwritten and isinstance(first, InvalidCiphertextException):
        raise _lacks(next(iter(unwritten))) from first
    raise first


async def _open_data_key(keys: DataKeys, arn: str, alias: str | None, blob: bytes, context: dict[str, str]) -> bytes:
    opened = await keys.decrypt(ciphertext_blob=blob, encryption_context=context or None, key_id=alias or arn)
    if opened.key_id != arn and not are_related(opened.key_id, arn):
        raise EnvelopeError(f"the data key was decrypted under {opened.key_id}, not {arn}")
    return SecretBytes(opened.plaintext)


def _candidates(header: Header, key_id: str | None) -> list[tuple[str, bytes]]:
    found = []
    for key in header.keys:
        if key.provider != PROVIDER:
            continue
        try:
            arn = key.provider_info.decode()
        except UnicodeDecodeError:
            continue
        if key_id is None or key_id in (arn, arn.rpartition(":key/")[2]) or are_related(key_id, arn):
            found.append((arn, key.ciphertext))
    return found
