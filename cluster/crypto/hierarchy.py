"""Derives purpose keys from a domain key generation (design.md, "Key hierarchy"; security.md, 1 and 2).

A generation is 32 fresh random bytes. Nothing is encrypted or authenticated under it directly. HKDF-SHA-256 (RFC 5869)
derives one key for each purpose, bound to region, generation and purpose. So no key ever serves two formats, and
nothing sealed in one region opens in another, even if both had the same generation.

    salt   = b"keycluster/domain-key/1"
    info   = u16 length ‖ region ‖ u32 generation ‖ u16 length ‖ purpose        (big-endian; text is UTF-8)
    length = 32

docs/internals/formats.md, "Purpose keys", has the test vectors.
"""

import struct
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from enum import StrEnum
from typing import NoReturn, override

from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from keycluster.cluster.store.authentication import StateKeys

GENERATION_BYTES = 32
GENERATION_MAX = 2**32 - 1  # Every format stores a generation's number as a u32.
PURPOSE_KEY_BYTES = 32
HKDF_SALT = b"keycluster/domain-key/1"

Generations = tuple[tuple[int, bytes], ...]
"""Pairs of generation number and domain key, in ascending order."""


class GenerationUnknown(Exception):
    """This node doesn't hold the domain key generation that a token or secret names."""

    def __init__(self, generation: int) -> None:
        super().__init__(f"domain key generation {generation} is not held here")
        self.generation = generation


class Purpose(StrEnum):
    """The purposes of derived keys. Each value is an input to the derivation: never change or reuse one."""

    TOKEN = "token"  # Seals backing keys: token.py.  # noqa: S105
    ACCESS_KEY = "access-key"  # Seals the secrets of access keys.
    AUTHORITY = "authority"  # Seals the private keys of the region's certificate authorities.
    JOIN_TOKEN = "join-token"  # Seals the secrets of join tokens.  # noqa: S105
    DIGEST_KEY = "digest-key"  # Seals the private key that signs digests of the audit trail.
    HSM_CLIENT = "hsm-client"  # Seals the private keys that authenticate nodes to tenants' HSMs.
    HSM_PASSWORD = "hsm-password"  # Seals the passwords of `kmsuser`.  # noqa: S105
    RECOVERY = "recovery"  # Seals the key with which a restore authenticates the region's backups.
    ISSUER_TOKEN = "issuer-token"  # Seals the bearer tokens for OIDC discovery.  # noqa: S105
    LINK = "link"  # Seals the private keys of links to other regions.
    MARKER = "marker"  # Authenticates the markers of paginated lists.
    STATE_ROW_MAC = "state-row-mac"
    STATE_SET_HASH = "state-set-hash"
    STATE_SUM = "state-sum"
    LOG_MAC = "log-mac"


class Keyring:
    """The domain key generations that an unsealed node holds, and their purpose keys.

    All parts of a node share one keyring. Only the event loop modifies it; worker threads may read it concurrently.

    Purpose keys are derived on first use and cached: there are about a dozen per generation. A keyring shows no key in
    its `repr` and can't be pickled or copied, so that no key leaves the process by accident.
    """

    __slots__ = ("_held", "_pins", "newest", "region")

    def __init__(self, region: str, generations: Mapping[int, bytes], newest: int) -> None:
        """`generations` maps generation numbers to 32-byte keys. New secrets are sealed under generation `newest`."""
        if newest not in generations:
            raise ValueError(f"the newest generation, {newest}, is not among those given")
        self.region = region
        self.newest = newest
        self._held: dict[int, tuple[bytes, dict[Purpose, bytes]]] = {}  # Each domain key and its purpose keys.
        self._pins = 0
        for number, key in generations.items():
            self.add(number, key)

    def __contains__(self, generation: int) -> bool:
        return generation in self._held

    @property
    def generations(self) -> tuple[int, ...]:
        """The numbers of the generations held, ascending."""
        return tuple(sorted(self._held))

    def export(self) -> Generations:
        """Returns the domain keys in plaintext. The caller must seal or wrap them immediately."""
        return tuple((number, self._held[number][0]) for number in self.generations)

    def add(self, number: int, key: bytes) -> None:
        """Adds a generation. Does nothing if the keyring already holds that number."""
        if not 1 <= number <= GENERATION_MAX:
            raise ValueError(f"a generation's number is 1 to {GENERATION_MAX}, not {number}")
        if len(key) != GENERATION_BYTES:
            raise ValueError(f"generation {number} has {len(key)} bytes instead of {GENERATION_BYTES}")
        self._held.setdefault(number, (key, {}))

    def drop_below(self, number: int) -> None:
        """Drops the generations below `number`, but never the newest. Does nothing while the keyring is pinned."""
        if not self._pins:
            self._held = {held: keys for held, keys in self._held.items() if held >= min(number, self.newest)}

    @contextmanager
    def pinned(self) -> Iterator[None]:
        """Keeps all generations for the duration of the block, so that long work on an older state can finish."""
        self._pins += 1
        try:
            yield
        finally:
            self._pins -= 1

    def purpose_key(self, generation: int, purpose: Purpose) -> bytes:
        """Returns the 32-byte key for `purpose` in `generation`. Raises `GenerationUnknown`."""
        held = self._held.get(generation)
        if held is None:
            raise GenerationUnknown(generation)
        key, derived = held
        if purpose not in derived:
            info = hkdf_info(self.region, generation, purpose)
            derived[purpose] = HKDF(algorithm=SHA256(), length=PURPOSE_KEY_BYTES, salt=HKDF_SALT, info=info).derive(key)
        return derived[purpose]

    def state_keys(self, generation: int) -> StateKeys:
        """The keys that authenticate the log store and the state store. Raises `GenerationUnknown`."""
        return StateKeys(
            generation=generation,
            row_mac=self.purpose_key(generation, Purpose.STATE_ROW_MAC),
            set_hash=self.purpose_key(generation, Purpose.STATE_SET_HASH),
            sum_seal=self.purpose_key(generation, Purpose.STATE_SUM),
            log_mac=self.purpose_key(generation, Purpose.LOG_MAC),
            of_generation=lambda other: self.state_keys(other) if other in self else None,
        )

    @override
    def __repr__(self) -> str:
        return f"Keyring(region={self.region!r}, generations={self.generations}, newest={self.newest})"

    @override
    def __reduce__(self) -> NoReturn:
        raise TypeError("a Keyring is neither pickled nor copied")


def hkdf_info(region: str, generation: int, purpose: Purpose) -> bytes:
    """Builds HKDF's `info` parameter, which is unique to each region, generation and purpose."""
    place, use = region.encode(), purpose.value.encode()
    return struct.pack(f">H{len(place)}sIH{len(use)}s", len(place), place, generation, len(use), use)
