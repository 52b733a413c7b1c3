"""The `Token` implementation for PKCS #11 modules.

The node calls the module only in worker processes. They form four pools, so that slow work in one delays no other:

    keeper              stores and deletes keys, generates all but RSA keys, and acts as the security officer
    key_users           encrypt and decrypt with custom key stores' AES keys
    application_users   use crypto users' keys; started once there are any
    generator           generates RSA keys and unwraps users' imports; started on demand

All state lives in the token. This module only caches the key names, which it reads at startup.
"""

import hmac
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import batched
from typing import Final

import msgspec
import trio

from keycluster.cluster.wire.hsm_mechanisms import Hash, ImportKey, KeyType
from keycluster.node.hsm.token.interface import (
    KeyMissing,
    KeyNotAccepted,
    KeyOperation,
    MaskedKey,
    TokenError,
    TokenFailed,
    TokenFull,
    TokenKind,
    TokenStatus,
    Use,
    check_random_count,
)
from keycluster.node.hsm.token.masking import FIRST_MASKING_KEY, MaskingKeyId
from keycluster.node.hsm.token.pkcs11.messages import (
    Answer,
    AnyCall,
    CheckPins,
    DeleteApplicationKey,
    DeleteKey,
    DeleteOwnKeys,
    FindToken,
    GetImportKey,
    HasMaskingKey,
    HasUnrestrictedMaskingKey,
    ListApplicationKeys,
    ListKeys,
    ListMaskingKeys,
    MakeApplicationKey,
    MakeKey,
    MakeMaskingKey,
    MakeToken,
    MakeTransportKey,
    MaskImportedKey,
    Open,
    Operate,
    RandomBytes,
    Refusal,
    TakeApplicationKey,
    TakeKey,
    TakeMaskingKey,
    UseKeys,
    Wipe,
    WrapMaskingKey,
    values,
)
from keycluster.node.hsm.token.pkcs11.process import ProcessEnded, worker_process
from keycluster.node.hsm.token.pkcs11.templates import TRANSPORT_KEY_BITS, TRANSPORT_KEY_BYTES
from keycluster.node.hsm.token.pkcs11.worker_pool import WorkerPool
from keycluster.node.hsm.token.recovery import load_recovery_key

KEYS_MAX: Final = 20_000
"""Maximum tenant keys in a token, and separately the maximum application keys. SoftHSM takes 0.03 ms per stored key to
find a new one, which is 0.6 s for this many."""
KEY_USERS: Final = 2
"""Worker processes that encrypt and decrypt. One keeps up with SoftHSM; the second serves while the first restarts."""
USES_AT_ONCE: Final = 64
"""Maximum encryptions and decryptions in one call to a worker. Larger batches are split across workers."""
OPERATIONS_AT_ONCE: Final = 16
"""Maximum operations with application keys in one call to a worker. They can be a hundred times slower than AES."""


@dataclass(frozen=True, slots=True)
class ModuleSettings:
    """Identifies a PKCS #11 module and one of its tokens."""

    path: str
    label: str
    variables: Mapping[str, str] = field(default_factory=dict)
    """Environment variables for the module, such as SOFTHSM2_CONF. Workers inherit only the search paths from the
    node's own environment."""


@dataclass(frozen=True, slots=True, repr=False)
class TokenSecrets:
    """The credentials for a token. They never leave the node."""

    officer_pin: bytes
    user_pin: bytes
    mark_key: bytes
    """HMAC key that authenticates the node's own objects in the token."""

    @classmethod
    def derive(cls, secret: bytes) -> TokenSecrets:
        """Derives the token's PINs and other credentials from the node's 32-byte secret.

        Each PIN has 32 characters and 128 bits of entropy.
        """

        def part(name: bytes) -> bytes:
            return hmac.digest(secret, b"keycluster/hsm/" + name, "sha256")

        return cls(part(b"officer")[:16].hex().encode(), part(b"user")[:16].hex().encode(), part(b"mark"))


async def make_token(module: ModuleSettings, secrets: TokenSecrets) -> None:
    """Initialises the module's first free token. Idempotent for the same secrets. Raises `TokenFailed`."""
    await ask_once(module, MakeToken(module.path, module.label, secrets.officer_pin))


async def has_token(module: ModuleSettings) -> bool:
    """Whether the PKCS #11 module has a token labelled `module.label`. Doesn't log in. Raises `TokenFailed`."""
    return bool(await ask_once(module, FindToken(module.path, module.label)))


async def check_pins(module: ModuleSettings, secrets: TokenSecrets) -> None:
    """Tries the user's and security officer's PINs, once each, on the token `module.label`. Raises `TokenFailed`."""
    await ask_once(module, CheckPins(module.path, module.label, secrets.officer_pin, secrets.user_pin))


async def ask_once(module: ModuleSettings, call: AnyCall) -> Sequence[bytes]:
    """Runs one request to a PKCS #11 module in a temporary process, and returns its results. Raises `TokenError`."""
    try:
        async with worker_process(module.variables) as process:
            [answer] = await process.ask([call])
    except ProcessEnded as error:
        raise TokenFailed(str(error)) from None
    return values(answer)


class Pkcs11Token:
    """A token behind a PKCS #11 module. `Token` documents the methods."""

    def __init__(
        self,
        module: ModuleSettings,
        secrets: TokenSecrets,
        *,
        keys_max: int = KEYS_MAX,
        is_borrowed: bool = False,
    ) -> None:
        """Sets up the token's worker pools, which `run` starts.

        The token must already be initialised, by `make_token` or by the vendor's tools.

        `is_borrowed` means that the officer initialised the token and may keep other objects in it, which `zeroise`
        preserves.
        """
        self.masking_generation = 0
        self._is_borrowed = is_borrowed
        self._label = module.label
        self._keys_max = keys_max
        self._names: set[bytes] = set()
        self._application_names: set[bytes] = set()
        for_users = Open(module.path, module.label, secrets.user_pin, secrets.mark_key)
        for_keeper = Open(module.path, module.label, secrets.user_pin, secrets.mark_key, secrets.officer_pin)
        self.keeper = WorkerPool(for_keeper, variables=module.variables, count=1, batches=False)
        self.key_users = WorkerPool(for_users, variables=module.variables, count=KEY_USERS, batches=True)
        self.application_users = WorkerPool(for_users, variables=module.variables, count=KEY_USERS, batches=True)
        self.generator = WorkerPool(for_users, variables=module.variables, count=1, batches=False)
        self._is_open = False

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(self.keeper.run)  # Starts first, so that a wrong PIN is tried only once.
                self._names = set(await self.keeper.ask(ListKeys()))
                self._application_names = set(await self.keeper.ask(ListApplicationKeys()))
                await nursery.start(self.key_users.run)
                nursery.start_soon(self.application_users.run_on_demand)
                nursery.start_soon(self.generator.run_on_demand)
                if self._application_names:
                    self.application_users.warm_up()
                self._is_open = True
                task_status.started()
        except BaseExceptionGroup as group:
            failures, others = group.split(TokenError)
            if failures is None or others is not None:
                raise
            raise _first(failures) from None
        finally:
            self._is_open = False

    async def status(self) -> TokenStatus:
        pools = (self.keeper, self.key_users, self.application_users, self.generator)
        trouble = next((pool.trouble for pool in pools if pool.trouble), "" if self._is_open else "it isn't open")
        return TokenStatus(
            TokenKind.PKCS11, self._label, self.keeper.model, self.keeper.serial, len(self._names), trouble
        )

    async def random_bytes(self, count: int) -> bytes:
        check_random_count(count)
        [random] = await self.key_users.ask(RandomBytes(count))
        return random

    # The masking keys.

    async def has_masking_key(self, id_: MaskingKeyId = FIRST_MASKING_KEY) -> bool:
        return bool(await self.keeper.ask(HasMaskingKey(id_)))

    async def masking_keys(self) -> set[MaskingKeyId]:
        return {msgspec.msgpack.decode(id_, type=MaskingKeyId) for id_ in await self.keeper.ask(ListMaskingKeys())}

    async def make_masking_key(self, id_: MaskingKeyId = FIRST_MASKING_KEY) -> None:
        await self.keeper.ask(MakeMaskingKey(id_))

    async def has_unrestricted_masking_key(self) -> bool:
        return bool(await self.keeper.ask(HasUnrestrictedMaskingKey()))

    async def make_transport_key(self) -> bytes:
        [modulus] = await self.keeper.ask(MakeTransportKey())
        return modulus

    async def wrap_masking_key(self, transport_key: bytes) -> bytes:
        """Exports the masking keys, which wrap all replicated keys, under the RSA public key of another member's token.

        `transport_key` is that public key's modulus. The exponent is always 65,537.
        """
        if int.from_bytes(transport_key, "big").bit_length() != TRANSPORT_KEY_BITS or not transport_key[-1] & 1:
            raise KeyNotAccepted("this is not a PKCS #11 token's transport key")
        [wrapped] = await self.keeper.ask(WrapMaskingKey(transport_key))
        return wrapped

    async def back_up_masking_keys(self, recovery_key: bytes) -> bytes:
        modulus = load_recovery_key(recovery_key).public_numbers().n
        return await self.wrap_masking_key(modulus.to_bytes(TRANSPORT_KEY_BYTES))

    async def take_masking_key(self, wrapped: bytes, *, generation_max: int = 0) -> None:
        await self.keeper.ask(TakeMaskingKey(wrapped, generation_max))

    # Tenant keys.

    async def make_key(self) -> bytes:
        [wrapped] = await self.keeper.ask(MakeKey(self.masking_generation))
        return wrapped

    async def take_key(self, name: bytes, wrapped: bytes) -> None:
        if name in self._names:
            return
        if len(self._names) >= self._keys_max:
            raise TokenFull(f"the token has reached its limit of {self._keys_max:,} keys")
        await self.keeper.ask(TakeKey(name, wrapped))
        self._names.add(name)

    async def delete_key(self, name: bytes) -> None:
        self._names.discard(name)  # Stop new uses of the key immediately.
        self.key_users.forget(name)
        await self.keeper.ask(DeleteKey(name))
        self._names.discard(name)  # A concurrent `take_key` may have added it again.

    async def keys(self) -> Sequence[bytes]:
        return sorted(self._names)

    async def use(self, uses: Sequence[Use]) -> Sequence[bytes | TokenError]:
        known = [index for index, use in enumerate(uses) if use.key in self._names]
        parts = list(batched(known, USES_AT_ONCE))
        asked = [self.key_users.put(UseKeys(tuple(uses[index] for index in part))) for part in parts]
        answers: dict[int, bytes | Refusal] = {}
        for part, ask in zip(parts, asked, strict=True):
            answers.update(_by_index(part, await ask.wait()))
        return [self._answer(use, answers.get(index)) for index, use in enumerate(uses)]

    def _answer(self, use: Use, answer: bytes | Refusal | None) -> bytes | TokenError:
        if answer is None or use.key not in self._names:  # The key may have been deleted during the call.
            return KeyMissing(f"the token has no key {use.key.hex()}")
        return answer.error() if isinstance(answer, Refusal) else answer

    # Application keys.

    async def make_application_key(self, key_type: KeyType) -> MaskedKey:
        pool = self.generator if key_type.is_rsa else self.keeper
        return MaskedKey(key_type, *await pool.ask(MakeApplicationKey(key_type, self.masking_generation)))

    async def import_key(self) -> ImportKey:
        [public_key] = await self.generator.ask(GetImportKey())
        return ImportKey(public_key, Hash.SHA1)

    async def mask_imported_key(self, key_type: KeyType, wrapped: bytes, public_key: bytes) -> MaskedKey:
        call = MaskImportedKey(key_type, wrapped, public_key, self.masking_generation)
        return MaskedKey(key_type, *await self.generator.ask(call))

    async def take_application_key(self, name: bytes, key: MaskedKey) -> None:
        if name in self._application_names:
            return
        if len(self._application_names) >= self._keys_max:
            raise TokenFull(f"the token has reached its limit of {self._keys_max:,} application keys")
        await self.keeper.ask(TakeApplicationKey(name, key))
        self._application_names.add(name)
        self.application_users.warm_up()

    async def delete_application_key(self, name: bytes) -> None:
        self._application_names.discard(name)  # Stop new uses of the key immediately.
        self.application_users.forget(name)
        await self.keeper.ask(DeleteApplicationKey(name))
        self._application_names.discard(name)  # A concurrent `take_application_key` may have added it again.

    async def application_keys(self) -> Sequence[bytes]:
        return sorted(self._application_names)

    async def operate(self, operations: Sequence[KeyOperation]) -> Sequence[bytes | TokenError]:
        names = self._application_names
        known = [index for index, operation in enumerate(operations) if operation.key in names]
        parts = list(batched(known, OPERATIONS_AT_ONCE))
        calls = [self.application_users.put(Operate(tuple(operations[index] for index in part))) for part in parts]
        answers: dict[int, bytes | Refusal] = {}
        for part, call in zip(parts, calls, strict=True):
            answers.update(_by_index(part, await call.wait()))
        results: list[bytes | TokenError] = []
        for index, operation in enumerate(operations):
            answer = answers.get(index)
            if answer is None or operation.key not in names:  # The key may have been deleted during the call.
                results.append(operation.missing())
            else:
                results.append(answer.error() if isinstance(answer, Refusal) else answer)
        return results

    async def zeroise(self) -> None:
        # A token with open sessions can't be initialised.
        async with self.key_users.stopped(), self.application_users.stopped(), self.generator.stopped():
            await self.keeper.ask(DeleteOwnKeys() if self._is_borrowed else Wipe())
            self._names.clear()
            self._application_names.clear()


def _by_index(indexes: Sequence[int], answer: Answer) -> Iterable[tuple[int, bytes | Refusal]]:
    """Pairs each operation of a call with its result. If the whole call failed, the response is a single error."""
    return zip(indexes, answer if len(answer) == len(indexes) else [answer[0]] * len(indexes), strict=True)


def _first(group: BaseExceptionGroup[TokenError]) -> TokenError:
    error: BaseException = group
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    assert isinstance(error, TokenError)
    return error
