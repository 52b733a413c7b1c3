"""Extracts recovery shares from pasted or saved text, and collects them until the recovery key is complete.

A share may come with its heading or other notes, on any number of lines. A bad share never affects the next one: a
share is recognised by its checksum wherever it begins, and shares of different recovery keys are collected separately.
"""

import re
from collections.abc import Iterable, Iterator
from typing import Final

from keycluster.cluster.crypto.recovery_key_id import recovery_key_id
from keycluster.node.common.identity.recovery_key import OpenRecoveryKey, derive_recovery_key
from keycluster.node.kms.upkeep.identity.recovery_shares import (
    WORDS,
    ShareOfOtherSet,
    ShareRefused,
    ShareSet,
    is_share,
    is_share_word,
    words_in,
)

PROSE_WORDS_MIN: Final = 3
"""The fewest words in a line that is skipped as a note. In a shorter line, unknown words count as typos."""
_LINE_BREAK: Final = re.compile(r"\n|(?=share \d+ of \d+ of recovery key)")
"""Splits at newlines and before a share's heading, which `cat` may join to the previous file's last line."""
_FIRST_WORD: Final = re.compile(r"\W*1\W+[^\W\d_]+\W+2\W")
"""The start of a share whose words are numbered."""


class ShareSplitter:
    """Splits lines into candidate shares, which may still be invalid."""

    def __init__(self) -> None:
        self._pending: list[str] = []
        self._recent: list[str] = []  # The last words since a valid share, including those of rejected texts.

    @property
    def word_count(self) -> int:
        """The number of words read so far of the current share."""
        return len(self._pending)

    def split(self, lines: Iterable[str]) -> Iterator[str]:
        """Yields each candidate share as soon as it is complete, without reading further lines."""
        for line in (part for whole in lines for part in _LINE_BREAK.split(whole)):
            words = words_in(line)
            is_prose = len(words) >= PROSE_WORDS_MIN and not _mostly_share_words(words)
            if is_prose or _FIRST_WORD.match(line):
                yield from self._end_share()
            if is_prose or not words:
                continue
            self._pending += words
            self._recent = (self._recent + words)[-WORDS:]
            if is_share(text := " ".join(self._recent)):
                self._pending, self._recent = [], []
                yield text
            elif len(self._pending) >= WORDS:
                yield from self._end_share()
        yield from self._end_share()

    def _end_share(self) -> Iterator[str]:
        words, self._pending = self._pending, []
        # Drop other text: it may be a passphrase, which error messages must not quote.
        if _mostly_share_words(words):
            yield " ".join(words)


def _mostly_share_words(words: list[str]) -> bool:
    return 2 * sum(map(is_share_word, words)) > len(words)


class ShareCollector:
    """Collects recovery shares until they reconstruct the recovery key with the id `wanted`."""

    def __init__(self, wanted: str) -> None:
        self._wanted = wanted
        self._sets: list[ShareSet] = []

    @property
    def largest(self) -> ShareSet:
        """The largest set of matching shares collected so far."""
        return max(reversed(self._sets), key=lambda shares: shares.count, default=ShareSet())

    def add(self, text: str) -> OpenRecoveryKey | None:
        """Returns the key once there are enough shares. Raises `ShareRefused`, after which more may be added."""
        for shares in self._sets:
            try:
                shares.add(text)
            except ShareOfOtherSet:
                continue
            return self._key_if_complete(shares)
        shares = ShareSet()
        shares.add(text)
        self._sets.append(shares)
        key = self._key_if_complete(shares)
        if key is None and len(self._sets) > 1:  # Keep the share: the earlier ones may be the wrong ones.
            raise ShareOfOtherSet("this share belongs to another recovery key than the previous ones")
        return key

    def _key_if_complete(self, shares: ShareSet) -> OpenRecoveryKey | None:
        if not shares.is_complete:
            return None
        self._sets = [other for other in self._sets if other is not shares]
        key = derive_recovery_key(shares.secret())
        given = recovery_key_id(key.key_pair.public)
        if given != self._wanted:
            raise ShareRefused(
                f"these are shares of recovery key {given}, and the backup needs those of {self._wanted}"
            )
        return key
