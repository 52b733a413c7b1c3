"""Caches data keys, which saves calls to the region. `DataKeyCacheLimits` explains the trade-off.

Messages that share a data key still have different message keys, derived from the data key and the message id
(keys.py). An entry serves one client, one KMS key as the caller names it, and one encryption context. Entries for
encryption are never used for decryption. AWS's data key caching has the same rules.

Concurrent misses share one request, as far as that data key's limits allow.
"""

import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Mapping
from copy import deepcopy
from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import TYPE_CHECKING, Final

import anyio

from keycluster.client.envelope.format import Suite, encode_context
from keycluster.client.errors import KeyclusterError
from keycluster.client.redaction import SecretBytes
from keycluster.client.related_keys import is_alias
from keycluster.cluster.wire.arn import account_of

if TYPE_CHECKING:  # A dataclass evaluates its fields' annotations, which would trigger a lazy import.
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

    Each client has its own cache, in memory. A cached data key is overwritten when it expires or the client closes, but
    any copies that Python has made are freed without being overwritten.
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
    signing_key: ec.EllipticCurvePrivateKey | None


@dataclass(slots=True)
class _Allowance:
    """The remaining use of one data key. It counts from the request, so the calls that share that are limited too."""

    ends: float
    uses_left: float
    bytes_left: int

    def take(self, now: float, plaintext_bytes: int) -> bool:
        """Counts one message, or returns False if it would exceed a limit."""
        if now >= self.ends or self.uses_left < 1 or self.bytes_left < plaintext_bytes:
            return False
        self.uses_left -= 1
        self.bytes_left -= plaintext_bytes
        return True


@dataclass(slots=True)
class _CacheEntry:
    secret: bytearray = field(repr=False)
    """The plaintext data key, in a bytearray so that it can be overwritten."""
    data_key: DataKey
    """The data key without its plaintext."""
    allowance: _Allowance
    named: str
    """The KMS key, as the caller named it."""

    def is_under(self, alias: str) -> bool:
        """Whether the caller named this alias. A name without an ARN matches in every account."""
        name = _last_field(alias)
        return _last_field(self.named) == name and account_of(alias) in ("", account_of(self.data_key.key_arn))


@dataclass(slots=True)
class _Request:
    """A request for a data key that is in flight."""

    allowance: _Allowance
    named: str
    done: anyio.Event = field(default_factory=anyio.Event)
    outcome: DataKey | KeyclusterError | None = None
    """It stays None if the call that made the request is cancelled."""


class DataKeyCache:
    """One client's LRU cache of data keys. Use it only on the client's event loop.

    It returns copies of data keys, which Python frees after use but can't overwrite.
    """

    def __init__(self, limits: DataKeyCacheLimits, *, now: Callable[[], float]) -> None:
        """`now`: a clock in seconds that counts while the machine is suspended."""
        self._limits = limits
        self._now = now
        self._entries: OrderedDict[tuple[object, ...], _CacheEntry] = OrderedDict()  # The least recently used first.
        self._requests: dict[tuple[object, ...], _Request] = {}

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
        return await self._get(place, key_id, ask, self._limits.uses_max, plaintext_bytes)

    async def to_decrypt(
        self,
        ask: Callable[[], Awaitable[bytes]],
        *,
        key_arn: str,
        ciphertext: bytes,
        context: Mapping[str, str],
        alias: str | None = None,
    ) -> bytes:
        """Returns the plaintext of a message's data key, from the cache or else from `ask`.

        `alias` is the caller's name for the key. A hit must not skip the region's check that it names this one.
        """
        if not self._limits.for_decryption:
            return await ask()

        async def decrypt() -> DataKey:
            return DataKey(await ask(), b"", key_arn, {}, None)

        place = ("decrypt", key_arn, alias, sha256(ciphertext).digest(), _digest(context))
        return (await self._get(place, alias or key_arn, decrypt, math.inf, 0)).plaintext

    async def _get(
        self,
        place: tuple[object, ...],
        named: str,
        ask: Callable[[], Awaitable[DataKey]],
        uses_max: float,
        plaintext_bytes: int,
    ) -> DataKey:
        while True:
            entry, request, now = self._entries.get(place), self._requests.get(place), self._now()
            if entry is not None and entry.allowance.take(now, plaintext_bytes):
                self._entries.move_to_end(place)
                return replace(entry.data_key, plaintext=SecretBytes(entry.secret))
            if request is None or not request.allowance.take(now, plaintext_bytes):
                # The lifetime starts now, because the key may be disabled while the response is in flight.
                left = _Allowance(
                    now + self._limits.seconds_max, uses_max - 1, self._limits.bytes_max - plaintext_bytes
                )
                return await self._request(place, ask, _Request(left, named))
            await request.done.wait()
            if isinstance(request.outcome, KeyclusterError):  # Asking in turn would add up the callers' timeouts.
                raise deepcopy(request.outcome)
            if request.outcome is not None:
                return request.outcome

    async def _request(
        self, place: tuple[object, ...], ask: Callable[[], Awaitable[DataKey]], request: _Request
    ) -> DataKey:
        self._requests[place] = request
        try:
            data_key = request.outcome = await ask()
        except KeyclusterError as error:
            request.outcome = deepcopy(error)  # Each caller adds its own notes.
            raise
        else:
            if self._requests.get(place) is request:  # Otherwise it is used up, or has been evicted.
                secret, rest = bytearray(data_key.plaintext), replace(data_key, plaintext=b"")
                self._keep(place, _CacheEntry(secret, rest, request.allowance, request.named))
            return data_key
        finally:
            if self._requests.get(place) is request:
                del self._requests[place]
            request.done.set()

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
            for place in [place for place, entry in self._entries.items() if now >= entry.allowance.ends]:
                self._drop(place)

    def evict(self, key: str) -> int:
        """Overwrites and removes one KMS key's data keys, and returns their number. See `KeyClient.evict_data_keys`."""
        arns = [one.data_key.key_arn for one in self._entries.values() if one.is_under(key)] if is_alias(key) else [key]
        key_ids = set(map(_key_id, arns))
        # A response that is in flight may be older than the eviction's cause. Only it will show an alias's key.
        for place, request in list(self._requests.items()):
            if is_alias(request.named) or _key_id(request.named) in key_ids:
                del self._requests[place]
        places = [place for place, entry in self._entries.items() if _key_id(entry.data_key.key_arn) in key_ids]
        for place in places:
            self._drop(place)
        return len(places)

    def clear(self) -> None:
        """Overwrites and removes all data keys."""
        self._requests.clear()
        for place in list(self._entries):
            self._drop(place)


def _last_field(key: str) -> str:
    return key.rpartition(":")[2]


def _key_id(key: str) -> str:
    """Related multi-Region keys have the same id, and each can decrypt the others' data keys."""
    return _last_field(key).removeprefix("key/")


def _digest(context: Mapping[str, str]) -> bytes:
    return sha256(encode_context(context)).digest()
