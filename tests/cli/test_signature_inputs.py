"""Signatures and MACs are read as people save them."""

import base64
import json
import os
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keycluster.cli.keys.signature_inputs import SavedSignature, read_saved


def read(content: bytes) -> SavedSignature:
    return read_saved(content, member="Signature", algorithm_member="SigningAlgorithm")


@pytest.mark.parametrize("length", [28, 48, 64, 71, 512, 4627])
def test_every_form_gives_the_same_bytes(length: int) -> None:
    """Accepts raw bytes, hex, JSON and wrapped, quoted or URL-safe Base64, in editors' and PowerShell's encodings."""
    signature = os.urandom(length)
    text, folded = base64.b64encode(signature).decode(), base64.encodebytes(signature).decode()
    assert read(signature) == SavedSignature(signature)
    for form in (text, folded, f'"{text}"\n', base64.urlsafe_b64encode(signature).decode().rstrip("="),
                 signature.hex(), f"0x{signature.hex().upper()}\n"):  # fmt: skip
        for encoding in ("utf-8", "utf-8-sig", "utf-16"):
            assert read(form.replace("\n", "\r\n").encode(encoding)) == SavedSignature(signature)
    answer = json.dumps({"KeyId": "any", "Signature": text, "SigningAlgorithm": "ECDSA_SHA_256"})
    assert read(answer.encode("utf-16")) == SavedSignature(signature, "ECDSA_SHA_256")


@pytest.mark.parametrize("edge", [b"{", b" ", b"\n", b"\xff\xfe", b"\xef\xbb\xbf", b"\0\0"])
def test_bytes_that_begin_and_end_like_text_stay_whole(edge: bytes) -> None:
    """About one signature in a few hundred looks like that."""
    signature = edge + bytes(range(128, 190)) + edge
    assert read(signature) == SavedSignature(signature)


@pytest.mark.parametrize("content", [b"{}", b'{"Signature": 1}', b'{"Signature": "?"}', b'{"Mac": "eA=="}'])
def test_json_without_a_signature_says_so(content: bytes) -> None:
    with pytest.raises(ValueError, match="no Signature"):
        read(content)


@given(st.binary() | st.text().map(str.encode) | st.just(b'{"a":' * 10_000))
def test_nothing_else_is_raised(content: bytes) -> None:
    """The file may come from an untrusted source."""
    with suppress(ValueError):
        assert isinstance(read(content).content, bytes)
