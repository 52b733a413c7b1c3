"""The scanner finds a secret in every encoding and across chunk boundaries, without false positives."""

import base64
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keycluster.simulations.checkers.secrets import HALF_BYTES, Leak, SecretSearch, forms
from tests.support.processor import at_most

SECRET = random.Random(1).randbytes(32)


def _written(form: str, before: bytes) -> bytes:
    """Embeds the secret in other bytes, in the given encoding."""
    match form:
        case "raw":
            return before + SECRET + b"after"
        case "hex":
            return before + SECRET.hex().encode() + b"after"
        case "HEX":
            return before + SECRET.hex().upper().encode() + b"after"
        case "repr":
            return before + repr(SECRET).encode()
        case "base64url":
            return base64.urlsafe_b64encode(before + SECRET + b"after")
        case _:
            return base64.b64encode(before + SECRET + b"after")


@given(
    st.sampled_from(["raw", "hex", "HEX", "repr", "base64", "base64url"]),
    st.binary(max_size=40),
    st.lists(st.integers(0, 200), max_size=5),
)
def test_secret_is_found_in_every_form_wherever_the_stream_is_cut(form: str, before: bytes, cuts: list[int]) -> None:
    """It is reported once, for any position and any chunking."""
    search, written = SecretSearch({"a key": SECRET}), _written(form, before)
    found, start = list[Leak](), 0
    for end in [*sorted(cuts), len(written)]:
        found += search.feed("wire", written[start:end])
        start = max(start, end)
    assert found == search.found == [Leak("a key", "wire")]


@pytest.mark.parametrize("half", [SECRET[:HALF_BYTES], SECRET[HALF_BYTES:]])
def test_half_a_secret_is_a_secret(half: bytes) -> None:
    """Either half alone is reported."""
    assert SecretSearch({"a key": SECRET}).look_in("file", b"..." + half + b"...") == [Leak("a key", "file")]


@given(st.binary(max_size=300))
def test_nothing_else_is_found(content: bytes) -> None:
    """Unrelated bytes don't match, and a match can't span two streams."""
    search = SecretSearch({"a key": SECRET})
    assert search.look_in("file", content) == []
    assert search.feed("one", SECRET[:10]) == []
    assert search.feed("other", SECRET[10:20]) == []


@pytest.mark.parametrize("neighbour", [b"", b'"'])
def test_secret_with_apostrophes_is_found_whichever_quotes_repr_chooses(neighbour: bytes) -> None:
    secret = b"\x01'" * HALF_BYTES
    assert SecretSearch({"key": secret}).feed("log", repr(neighbour + secret).encode()) == [Leak("key", "log")]


def test_ended_stream_is_forgotten() -> None:
    """A new connection that reuses a name doesn't continue the old stream."""
    search = SecretSearch({"a key": SECRET})
    search.feed("wire", SECRET[:12])
    search.end("wire")
    assert search.feed("wire", SECRET[12:20]) == []


def test_secret_without_enough_bytes_is_refused() -> None:
    """A short secret would match by chance."""
    with pytest.raises(ValueError, match="15 bytes"):
        SecretSearch({"a key": SECRET[:15]})


def test_findings_name_the_secret_and_do_not_show_it() -> None:
    """The report of a leak must not leak the secret itself."""
    [found] = SecretSearch({"a key": SECRET}).look_in("file", SECRET)
    shown = found.failure().message
    assert "a key" in shown
    assert not any(form.decode("latin-1") in shown for form in forms(SECRET))


@pytest.mark.slow
def test_many_secrets_are_looked_for_at_megabytes_a_second() -> None:
    """Scanning 4 MiB for 1,000 secrets takes well under a second, with any chunk size."""
    rng = random.Random(2)
    search = SecretSearch({f"key {number}": rng.randbytes(32) for number in range(1_000)})
    content = rng.randbytes(4 * 1024 * 1024)
    with at_most(1.0):
        for start in range(0, len(content), 1_448):
            search.feed("wire", content[start : start + 1_448])
        assert search.found == []
