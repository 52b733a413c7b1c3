"""Data-plane steps: operations that use keys, and requests that must fail."""

from typing import Final

from keycluster.client.envelope import streams
from keycluster.client.envelope.format import Suite
from keycluster.client.errors import KeyclusterError
from keycluster.cluster.wire import operations as wire
from keycluster.simulations.runs import Failure
from keycluster.simulations.workload.pool import KnownBlob, LastKnownState, bare
from keycluster.simulations.workload.step_context import StepContext, StepFunction

PLAINTEXT_BYTES: Final = (1, 16, 32, 200, 4_096)
CONTEXTS: Final = (
    {"tenant": "a"},
    {"tenant": "b"},
    {"table": "orders", "tenant": "a"},
    {"": "", "ü": "€"},
)
STRANGE_CONTEXT: Final = {"tenant": "somebody else"}
"""An encryption context that no step encrypts with."""


def _context(step: StepContext) -> dict[str, str] | None:
    return step.rng.choice(CONTEXTS) if step.rng.random() < step.plan.context_chance else None


def _usable_key(step: StepContext) -> str | None:
    """Picks a key, occasionally a disabled one, and returns its id, ARN or alias."""
    beliefs = (
        (LastKnownState.ENABLED,) if step.rng.random() < 0.85 else (LastKnownState.DISABLED, LastKnownState.PENDING)
    )
    key = step.pool.key(step.rng, *beliefs)
    return None if key is None else step.pool.reference(step.rng, key, aliases=True)


async def encrypt(step: StepContext) -> None:
    key_id = _usable_key(step)
    if key_id is not None:
        plaintext = step.rng.randbytes(step.rng.choice(PLAINTEXT_BYTES))
        request = wire.EncryptRequest(key_id=key_id, plaintext=plaintext, encryption_context=_context(step))
        await step.ask(request, at=step.node())


async def generate_data_key(step: StepContext) -> None:
    key_id = _usable_key(step)
    if key_id is not None:
        size = step.rng.choice((None, 16, 64))
        spec = "AES_256" if size is None else None
        context = _context(step)
        request = wire.GenerateDataKeyRequest(
            key_id=key_id, number_of_bytes=size, key_spec=spec, encryption_context=context
        )
        await step.ask(request, at=step.node())


async def generate_data_key_without_plaintext(step: StepContext) -> None:
    key_id = _usable_key(step)
    if key_id is not None:
        request = wire.GenerateDataKeyWithoutPlaintextRequest(
            key_id=key_id, key_spec="AES_128", encryption_context=_context(step)
        )
        await step.ask(request, at=step.node())


async def generate_random(step: StepContext) -> None:
    await step.ask(wire.GenerateRandomRequest(number_of_bytes=32), at=step.node())


async def decrypt(step: StepContext) -> None:
    known = step.pool.blob(step.rng, usable=step.rng.random() < 0.85)
    if known is not None:
        await step.ask(_opening(step, known), at=step.node())


def _opening(step: StepContext, known: KnownBlob) -> wire.DecryptRequest:
    """Returns a request that decrypts a known blob, with or without a KeyId."""
    key, key_id = step.pool.find(known.key_id), None
    if key is not None and step.rng.random() < 0.5:
        key_id = step.pool.reference(step.rng, key, aliases=True)
    return wire.DecryptRequest(ciphertext_blob=known.blob, encryption_context=known.context, key_id=key_id)


async def decrypt_wrongly(step: StepContext) -> None:
    """Tries to decrypt with the wrong context, the wrong key, or a flipped bit."""
    known = step.pool.blob(step.rng, usable=True)
    if known is None:
        return
    blob, context, key_id = known.blob, known.context, None
    others = [key for key in step.pool.keys if key.key_id != known.key_id]
    match step.rng.choice(("context", "key", "byte")):
        case "key" if others:
            key_id = step.rng.choice(others).key_id
        case "byte":
            at = step.rng.randrange(len(blob))
            blob = blob[:at] + bytes((blob[at] ^ 1 << step.rng.randrange(8),)) + blob[at + 1 :]
        case _:
            context = STRANGE_CONTEXT
    request = wire.DecryptRequest(ciphertext_blob=blob, encryption_context=context, key_id=key_id)
    await step.ask(request, at=step.node())


async def re_encrypt(step: StepContext) -> None:
    """Re-encrypts a blob, usually to another key and with another context."""
    known, destination = step.pool.blob(step.rng, usable=True), _usable_key(step)
    if known is None or destination is None:
        return
    request = wire.ReEncryptRequest(
        ciphertext_blob=known.blob,
        source_encryption_context=known.context,
        source_key_id=step.rng.choice((None, known.key_id)),
        destination_key_id=destination,
        destination_encryption_context=_context(step),
    )
    await step.ask(request, at=step.node())


class _RecordedKeys:
    """The key client for envelope encryption. Its calls are recorded in the history like all others."""

    def __init__(self, step: StepContext) -> None:
        self._step = step

    async def generate_data_key(
        self, *, key_id: str, encryption_context: dict[str, str] | None = None, number_of_bytes: int | None = None
    ) -> wire.GenerateDataKeyResponse:
        request = wire.GenerateDataKeyRequest(
            key_id=key_id, encryption_context=encryption_context, number_of_bytes=number_of_bytes
        )
        answer = await self._step.ask(request)
        if not isinstance(answer, wire.GenerateDataKeyResponse):
            raise _NoAnswer
        return answer

    async def decrypt(
        self,
        *,
        ciphertext_blob: bytes | None = None,
        encryption_context: dict[str, str] | None = None,
        key_id: str | None = None,
    ) -> wire.DecryptResponse:
        request = wire.DecryptRequest(
            ciphertext_blob=ciphertext_blob, encryption_context=encryption_context, key_id=key_id
        )
        answer = await self._step.ask(request, at=self._step.node())
        if not isinstance(answer, wire.DecryptResponse):
            raise _NoAnswer
        return answer


class _NoAnswer(Exception):
    """The call got no successful response. The history has the reason."""


async def envelope(step: StepContext) -> None:
    """Encrypts and decrypts a message with envelope encryption. If the key calls succeed, any failure to recover the
    plaintext is a finding."""
    key_id = _usable_key(step)
    if key_id is None:
        return
    keys, context = _RecordedKeys(step), step.rng.choice(CONTEXTS)
    plaintext = step.rng.randbytes(step.rng.choice(PLAINTEXT_BYTES))
    suite = Suite.SIGNED if step.rng.random() < 0.2 else Suite.UNSIGNED  # A signature takes a millisecond.
    try:
        text = await streams.encrypt_text(
            keys,
            plaintext,
            key_id=key_id,
            encryption_context=context,
            suite=suite,
            environment=step.caller.client_environment,
        )
        opened = await streams.decrypt_text(keys, text, encryption_context=context)
    except _NoAnswer:
        return
    except KeyclusterError as error:
        step.shared.failures.append(
            Failure("envelope", f"a message under {bare(key_id)} doesn't open: {type(error).__name__}")
        )
        return
    if opened != plaintext:
        step.shared.failures.append(Failure("envelope", f"a message under {bare(key_id)} opens as something else"))


DATA_STEPS: Final[dict[str, StepFunction]] = {
    "encrypt": encrypt,
    "generate_data_key": generate_data_key,
    "generate_data_key_without_plaintext": generate_data_key_without_plaintext,
    "decrypt": decrypt,
    "decrypt_wrongly": decrypt_wrongly,
    "re_encrypt": re_encrypt,
    "envelope": envelope,
    "generate_random": generate_random,
}
