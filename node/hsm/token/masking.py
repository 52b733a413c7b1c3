"""Identifies and serialises masking keys, under which a cluster's HSMs wrap all other keys for replication.

Masking keys are serialised for another HSM or for a backup (docs/internals/formats.md, "Masking keys").

Each CA rotation adds a new set of masking keys, called a *generation*. New keys are wrapped under the current
generation. Existing keys can't be rewrapped, because they can't be extracted from the HSM. So the HSM also keeps
all earlier generations, to unwrap the copies that were made under them.
"""

from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum
from typing import Final, NamedTuple

import msgspec

from keycluster.cluster.wire.hsm_mechanisms import KeyType

MAGIC: Final = b"KCHSMK\x00\x02"


class Purpose(StrEnum):
    """A category of keys. Each category has its own masking key for replication between HSM nodes.

    `KEY_STORES` covers the keys of KMS custom key stores. `HMAC` covers crypto users' HMAC keys, and `APPLICATIONS`
    their other keys. In a PKCS #11 token, `APPLICATIONS` has three masking keys: one each for RSA, EC and AES keys.
    """

    KEY_STORES = "stores"
    APPLICATIONS = "applications"
    HMAC = "hmac"
    """The HMAC keys of applications."""

    @classmethod
    def of(cls, key_type: KeyType) -> Purpose:
        return cls.HMAC if key_type is KeyType.HMAC else cls.APPLICATIONS


class MaskingKeyId(NamedTuple):
    generation: int = 0
    purpose: Purpose = Purpose.KEY_STORES


FIRST_MASKING_KEY: Final = MaskingKeyId()
NOT_ENABLED: Final = {
    Purpose.KEY_STORES: "the token has no masking key yet",
    Purpose.APPLICATIONS: "the token has no masking keys for application keys yet",
    Purpose.HMAC: "the token has no masking key for HMAC keys yet",
}
PREMATURE: Final = "these masking keys are for a rotation that hasn't happened"

type Slot = tuple[int, str]
"""One masking key's generation, and its name in that kind of token."""
SOFTWARE_NAMES: Final = ("stores", "applications")
PKCS11_NAMES: Final = ("stores", "rsa", "ec", "aes")
"""The names of the masking keys that release 0.3.0 knows, in the order in which it concatenates them."""


def in_generation(generation: int, held: Iterable[MaskingKeyId]) -> set[MaskingKeyId]:
    """Returns the ids of the masking keys that replace those in `held` at CA rotation `generation`.

    An id consists of a rotation number and a purpose, such as wrapping HMAC keys. The result has the same purposes as
    `held`, each with the new number.
    """
    return {MaskingKeyId(generation, id_.purpose) for id_ in held}


def pack(keys: Mapping[Slot, bytes], names: Sequence[str]) -> bytes:
    """Serialises a set of masking keys, in plaintext or wrapped, as one byte string.

    A set that has exactly the first of `names`, or all of them, in generation 0 is stored as a plain concatenation.
    """
    for slots in _plain_layouts(names):
        if keys.keys() == set(slots):
            return b"".join(keys[slot] for slot in slots)
    return MAGIC + msgspec.msgpack.encode([(*slot, key) for slot, key in sorted(keys.items())])


def unpack(content: bytes, names: Sequence[str], *, size: int) -> dict[Slot, bytes]:
    """Parses the masking keys that `pack` has serialised, each `size` bytes long. Raises `ValueError`."""
    for slots in _plain_layouts(names):
        if len(content) == size * len(slots) and not content.startswith(MAGIC):
            return {slot: content[size * number : size * (number + 1)] for number, slot in enumerate(slots)}
    try:
        entries = msgspec.msgpack.decode(content.removeprefix(MAGIC), type=list[tuple[int, str, bytes]])
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        entries = []
    known = {*names, Purpose.HMAC}
    if not entries or any(generation < 0 or name not in known or len(key) != size for generation, name, key in entries):
        raise ValueError("these are not masking keys for this kind of token")
    return {(generation, name): key for generation, name, key in entries}


def is_premature(keys: Iterable[Slot], generation_max: int) -> bool:
    return any(generation > generation_max for generation, _ in keys)


def _plain_layouts(names: Sequence[str]) -> list[list[Slot]]:
    return [[(0, name) for name in listed] for listed in (names[:1], names)]
