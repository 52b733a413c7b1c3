"""Caches data keys, which saves calls to the region. `DataKeyCacheLimits` explains the trade-off.

Messages that share a data key still have different message keys, derived from the data key and the message id
(keys.py). An entry serves one client, one KMS key as the caller names it, and one encryption context. Entries for
encryption are never used for decryption. AWS's data key caching has the same rules.
"""

import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import TYPE_CHECKING, Final

import anyio

from keycluster.client.envelope.format import Suite, encode_context

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric import ec

USES_MAX: Final = 1 << 32  # AWS's limit.
BYTES_MAX: Final = (1 << 63) - 1  # Likewise.
DATA_KEYS_MAX: Final = 1_000_000  # 1 GB of memory.
PAUSE_SECONDS_MIN: Final = 0.1


@dataclass(frozen=True, slots=True, kw_only=True)
class DataKeyCacheLimits:
    """Limits within which a client may reuse data keys for envelope encryption.

    The region doesn't see a reuse. So the client may keep working for `seconds_max` after a key is disabled or a
    permission is revoked, and the audit trail has one record for many messages. Anyone who learns a data key can read
    all messages under it. Raises ValueError if a limit is out of range.
    """

    seconds_max: float
    """The lifetime of a cached data key, counted from the request for it."""
    uses_max: int = 1_000
    """The most messages encrypted under one data key."""
    bytes_max: int = 1 << 30
    """The most plaintext bytes encrypted under one data key. A longer message, or one of unknown length, gets its
    own."""
    data_keys_max: int = 1_000
    """The cache's capacity. When it is full, the least recently used data key is evicted."""
    for_decryption: bool = False
    """Whether decryption uses the cache too. If not, disabling a key stops decryption immediately."""

    def __post_init__(self) -> None:
        if not 0 < self.seconds_max < math.inf:
            raise ValueError(f"seconds_max must be finite and above 0, not {self.seconds_max}")
        for name, most in (("uses_max", USES_MAX), ("bytes_max", BYTES_MAX), ("data_keys_max", DATA_KEYS_MAX)):
            if not 0 < getattr(self, name) <= most:
                raise ValueError(f"{name} must be 1 to {most}, not {getattr(self, name)}")


@dataclass(frozen=True, slots=True)
class DataKey:
    """A data key in plaintext and encrypted form, with its context and signing key."""

    plaintext: bytes = field(repr=False)
    ciphertext: bytes
    key_arn: str
    """The ARN of the KMS key that wraps it."""
    context: Mapping[str, str]
    """Its encryption context: the caller's pairs and, for signed messages, the public key."""
    signing_key: "ec.EllipticCurvePrivateKey | None"


@dataclass(slots=True)
class _CacheEntry:
    secret: bytearray = field(repr=False)
    """The plaintext data key, in a bytearray so that it can be overwritten."""
    ends: float
    data_key: DataKey | None = None
    """The data key without its plaintext. None in entries for decryption."""
    uses_left: int = 0
    bytes_left: int = 0


class DataKeyCache:
    """One client's LRU cache of data keys. Use it only on the client's event loop.

    It returns copies of data keys, which Python frees after use but can't overwrite.
    """

    def __init__(self, limits: DataKeyCacheLimits, *, now: Callable[[], float]) -> None:
        """`now`: a clock in seconds that counts while the machine is suspended."""
        self._limits = limits
        self._now = now
        self._entries: OrderedDict[tuple[object, ...], _CacheEntry] = OrderedDict()  # The least recently used first.

    async def to_encrypt(
        self,
        ask: Callable[[], Awaitable[DataKey]],
        *,
        key_id: str,
        context: Mapping[str, str],
        suite: Suite,
        plaintext_bytes: int | None,
    ) -> DataKey:
        """Returns a data key for a message of `plaintext_bytes`, from the cache or else from `ask`."""
        if plaintext_bytes is None or plaintext_bytes > self._limits.bytes_max:
            return await ask()
        place = ("encrypt", key_id, suite, _digest(context))
        entry = self._find(place)
        if entry is None or entry.data_key is None or entry.uses_left < 1 or entry.bytes_left < plaintext_bytes:
            ends = self._now() + self._limits.seconds_max  # The key may be disabled while the response is in flight.
            data_key = await ask()
            entry = _CacheEntry(
                bytearray(data_key.plaintext),
                ends,
                replace(data_key, plaintext=b""),
                self._limits.uses_max,
                self._limits.bytes_max,
            )
            self._keep(place, entry)
        else:
            data_key = replace(entry.data_key, plaintext=bytes(entry.secret))
        entry.uses_left -= 1
        entry.bytes_left -= plaintext_bytes
        return data_key

    async def to_decrypt(
        self, ask: Callable[[], Awaitable[bytes]], *, key_arn: str, ciphertext: bytes, context: Mapping[str, str]
    ) -> bytes:
        """Returns the plaintext of a message's data key, from the cache or else from `ask`."""
        if not self._limits.for_decryption:
            return await ask()
        place = ("decrypt", key_arn, sha256(ciphertext).digest(), _digest(context))
        entry = self._find(place)
        if entry is not None:
            return bytes(entry.secret)
        ends = self._now() + self._limits.seconds_max
        plaintext = await ask()
        self._keep(place, _CacheEntry(bytearray(plaintext), ends))
        return plaintext

    def _find(self, place: tuple[object, ...]) -> _CacheEntry | None:
        entry = self._entries.get(place)
        if entry is None or self._now() >= entry.ends:
            return None
        self._entries.move_to_end(place)
        return entry

    def _keep(self, place: tuple[object, ...], entry: _CacheEntry) -> None:
        self._drop(place)
        self._entries[place] = entry
        while len(self._entries) > self._limits.data_keys_max:
            self._drop(next(iter(self._entries)))

    def _drop(self, place: tuple[object, ...]) -> None:
        entry = self._entries.pop(place, None)
        if entry is not None:
            entry.secret[:] = bytes(len(entry.secret))

    async def drop_expired(self) -> None:
        """Evicts expired data keys until cancelled, so that they don't stay in an idle client's memory."""
        while True:
            await anyio.sleep(max(self._limits.seconds_max, PAUSE_SECONDS_MIN))
            now = self._now()
            for place in [place for place, entry in self._entries.items() if now >= entry.ends]:
                self._drop(place)

    def clear(self) -> None:
        """Overwrites and removes all data keys."""
        for place in list(self._entries):
            self._drop(place)


def _digest(context: Mapping[str, str]) -> bytes:
    return sha256(encode_context(context)).digest()
