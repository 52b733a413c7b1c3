"""Any M of N recovery key shares give the secret. Any other input is rejected with its cause."""

from itertools import combinations

import pytest
from shamir_mnemonic import generate_mnemonics

from keycluster.node.kms.upkeep.identity.recovery_shares import WORDS, ShareRefused, ShareSet, split_secret

SECRET = bytes(range(32))


@pytest.fixture(scope="module")
def shares() -> tuple[str, ...]:
    return split_secret(SECRET, threshold=3, count=5)


def joined(*texts: str) -> bytes:
    given = ShareSet()
    for text in texts:
        given.add(text)
    return given.secret()


def test_any_three_of_five_give_the_secret(shares: tuple[str, ...]) -> None:
    """The order doesn't matter."""
    for chosen in combinations(shares, 3):
        assert joined(*reversed(chosen)) == SECRET


def test_a_share_may_be_typed_as_it_was_printed(shares: tuple[str, ...]) -> None:
    """With numbers, over several lines, in capitals, or the first four letters of each word."""
    numbered = "\n".join(f"{number}. {word}" for number, word in enumerate(shares[0].split(), start=1))
    short = " ".join(word[:4] for word in shares[1].split())
    assert joined(numbered, short.upper(), shares[2]) == SECRET


def test_too_few_shares_give_nothing(shares: tuple[str, ...]) -> None:
    given = ShareSet()
    with pytest.raises(ShareRefused, match="no share"):
        given.secret()
    given.add(shares[0])
    given.add(shares[4])
    assert (given.count, given.needed, given.is_complete) == (2, 3, False)
    with pytest.raises(ShareRefused, match="3 shares are needed, and there are 2"):
        given.secret()


def test_a_share_counts_once(shares: tuple[str, ...]) -> None:
    given = ShareSet()
    given.add(shares[0])
    with pytest.raises(ShareRefused, match="already entered"):
        given.add(shares[0].upper())
    assert given.count == 1


@pytest.mark.parametrize("place", [0, 1, 16, 32])
def test_a_mistyped_word_is_found_and_no_other_is_told(shares: tuple[str, ...], place: int) -> None:
    """An unknown word is reported by its position. A wrong word from the word list is caught by the checksum."""
    words = shares[0].split()
    unknown = [*words[:place], "xylophone", *words[place + 1 :]]
    with pytest.raises(ShareRefused, match=f"word {place + 1}, 'xylophone'") as refusal:
        ShareSet().add(" ".join(unknown))
    assert not any(word in str(refusal.value).split() for word in words if len(word) > 5)
    other = "academic" if words[place] != "academic" else "zero"
    with pytest.raises(ShareRefused, match="checksum") as refusal:
        ShareSet().add(" ".join([*words[:place], other, *words[place + 1 :]]))
    assert refusal.value.__cause__ is None


def test_two_words_that_changed_places_are_found(shares: tuple[str, ...]) -> None:
    words = shares[0].split()
    words[10], words[11] = words[11], words[10]
    if words[10] != words[11]:
        with pytest.raises(ShareRefused, match="checksum"):
            ShareSet().add(" ".join(words))


def test_a_missing_word_is_said(shares: tuple[str, ...]) -> None:
    with pytest.raises(ShareRefused, match=f"{WORDS} words, and this has {WORDS - 1}"):
        ShareSet().add(" ".join(shares[0].split()[:-1]))
    with pytest.raises(ShareRefused, match="this has 0"):
        ShareSet().add("")


def test_shares_of_another_key_are_refused(shares: tuple[str, ...]) -> None:
    """They are rejected immediately, not after all have been typed."""
    given = ShareSet()
    given.add(shares[0])
    with pytest.raises(ShareRefused, match="another recovery key"):
        given.add(split_secret(bytes(32), threshold=3, count=5)[1])
    assert given.count == 1


def test_shares_of_another_program_are_refused() -> None:
    """SLIP-0039 also knows groups of shares."""
    groups = generate_mnemonics(2, [(1, 1), (1, 1)], SECRET, iteration_exponent=0)
    with pytest.raises(ShareRefused, match="wasn't created by Keycluster"):
        ShareSet().add(groups[0][0])


@pytest.mark.parametrize(("threshold", "count"), [(0, 1), (4, 3), (2, 17), (1, 3)])
def test_numbers_that_make_no_sense(threshold: int, count: int) -> None:
    with pytest.raises(ValueError, match="share"):
        split_secret(SECRET, threshold=threshold, count=count)


def test_one_share_may_be_enough() -> None:
    """This suits a sole operator."""
    assert joined(*split_secret(SECRET, threshold=1, count=1)) == SECRET


def test_a_set_of_shares_shows_none(shares: tuple[str, ...]) -> None:
    given = ShareSet()
    given.add(shares[0])
    assert repr(given) == "ShareSet(1 shares)"
