"""Shamir shares of the recovery key's secret, as mnemonic words that people write down and type (SLIP-0039).

Any M of N shares reconstruct the secret, and fewer reveal nothing about it. Each share has a checksum and identifies
its set. So a mistyped share, or one from another region, is detected as soon as it is entered.
"""

import re
from dataclasses import dataclass, field
from typing import Final, override

from shamir_mnemonic import MnemonicError, combine_mnemonics, generate_mnemonics
from shamir_mnemonic.share import Share
from shamir_mnemonic.wordlist import WORDLIST

SHARES_MAX: Final = 16  # SLIP-0039.
WORDS: Final = 33
"""The number of words in each share of a 32-byte secret."""
TEXT_CHARACTERS_MAX: Final = 1_000
PREFIX_CHARACTERS: Final = 4
"""The number of leading letters that uniquely identify a word in SLIP-0039's list."""
ITERATION_EXPONENT: Final = 0
"""SLIP-0039's key stretching is set to the minimum: there is no passphrase, and the secret is random."""

_BY_PREFIX: Final[dict[str, str]] = {word[:PREFIX_CHARACTERS]: word for word in WORDLIST}


class ShareRefused(Exception):
    """The input is not a valid share, or can't be used. The message quotes at most one word: the invalid one."""


class ShareOfOtherSet(ShareRefused):
    """The share is valid, but belongs to a different recovery key than the shares entered before it."""


def split_secret(secret: bytes, *, threshold: int, count: int) -> tuple[str, ...]:
    """Splits the secret into `count` shares, of which `threshold` are needed. Raises `ValueError` for bad numbers."""
    if not 1 <= threshold <= count <= SHARES_MAX:
        raise ValueError(f"{threshold} of {count} shares: need 1 <= threshold <= shares <= {SHARES_MAX}")
    if threshold == 1 < count:
        raise ValueError("with a threshold of 1, create a single share and copy it")
    (shares,) = generate_mnemonics(1, [(threshold, count)], secret, iteration_exponent=ITERATION_EXPONENT)
    return tuple(shares)


@dataclass(slots=True)
class ShareSet:
    """Collects shares until there are enough to reconstruct the secret."""

    _shares: dict[int, tuple[Share, str]] = field(default_factory=dict)

    @override
    def __repr__(self) -> str:
        return f"ShareSet({len(self._shares)} shares)"

    @property
    def count(self) -> int:
        return len(self._shares)

    @property
    def needed(self) -> int | None:
        """The number of shares required, or None before the first share, which states it."""
        return next((share.member_threshold for share, _ in self._shares.values()), None)

    @property
    def is_complete(self) -> bool:
        return self.needed is not None and len(self._shares) >= self.needed

    def add(self, text: str) -> None:
        """Adds a share as a person typed it. Raises `ShareRefused`.

        The words may be numbered, and may be abbreviated to their first four letters.
        """
        share, whole = _parse(text)
        if any(_set_of(other) != _set_of(share) for other, _ in self._shares.values()):
            raise ShareOfOtherSet("this share belongs to another recovery key than the previous shares")
        if share.index in self._shares:
            raise ShareRefused("this share was already entered")
        self._shares[share.index] = share, whole

    def secret(self) -> bytes:
        """Reconstructs the secret. Raises `ShareRefused` if there are too few shares, or if one is forged."""
        if self.needed is None:
            raise ShareRefused("no share was given")
        if not self.is_complete:
            raise ShareRefused(f"{self.needed} shares are needed, and there are {self.count}")
        chosen = [whole for _, whole in list(self._shares.values())[: self.needed]]
        try:
            return bytes(combine_mnemonics(chosen))
        except MnemonicError:
            raise ShareRefused(
                "these shares can't be combined: one of them doesn't belong to this recovery key"
            ) from None


def _set_of(share: Share) -> tuple[int, bool, int, int]:
    return share.identifier, share.extendable, share.iteration_exponent, share.member_threshold


def words_in(text: str) -> list[str]:
    """Returns the words of `text` in lower case, without digits and punctuation."""
    return re.findall(r"[^\W\d_]+", text.lower())


def is_share_word(word: str) -> bool:
    """Whether `word` is in SLIP-0039's word list, or abbreviates one of its words to at least four letters."""
    return _BY_PREFIX.get(word[:PREFIX_CHARACTERS], "").startswith(word)


def is_share(text: str) -> bool:
    """Whether the text is exactly one share, with the right checksum."""
    try:
        _parse(text)
    except ShareRefused:
        return False
    return True


def spelled_out(text: str) -> str:
    """Returns a share's words as `split_secret` gave them. Raises `ShareRefused`."""
    return _parse(text)[1]


def _parse(text: str) -> tuple[Share, str]:
    """Returns the parsed share and its unabbreviated words. Raises `ShareRefused`."""
    given = words_in(text[:TEXT_CHARACTERS_MAX])
    for place, word in enumerate(given, start=1):
        if not is_share_word(word):
            raise ShareRefused(f"word {place}, {word[:20]!r}, is not in the share word list")
    if len(given) != WORDS:
        raise ShareRefused(f"a share has {WORDS} words, and this has {len(given)}")
    whole = " ".join(_BY_PREFIX[word[:PREFIX_CHARACTERS]] for word in given)
    try:
        share = Share.from_mnemonic(whole)
    except MnemonicError:  # Its message contains the share's words, so it is not chained.
        raise ShareRefused("a word is wrong or out of order: the share's checksum doesn't match") from None
    if share.group_count != 1:
        raise ShareRefused("this share wasn't created by Keycluster")
    return share, whole
