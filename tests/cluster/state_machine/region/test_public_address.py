"""The URLs that a region accepts as its public address."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keycluster.cluster.schema.region.public_address import host_and_port
from keycluster.node.common.identity.pki import _general_name


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("https://kms.example.net", ("kms.example.net", 443)),
        ("http://localhost", ("localhost", 80)),
        ("https://10.0.0.1:7803", ("10.0.0.1", 7803)),
        ("https://[fd00::1]:65535", ("fd00::1", 65535)),
    ],
)
def test_a_url_has_a_host_and_a_port(url, expected):
    assert host_and_port(url) == expected


@pytest.mark.parametrize(
    "url",
    [
        "kms.example.net", "https://", "https://a/b", "https://a:0", "https://a:65536", "https://u@a", "https://*.a",
        "https://a..b", "https://1.2.3", "https://0.0.0.0", "https://[::]", "https://[a]", "https://é.a", "https://a\n",
        f"https://{'a' * 64}.b",
    ],
)  # fmt: skip
def test_anything_else_is_refused(url):
    with pytest.raises(ValueError, match=r"write https://HOST|is not a host name"):
        host_and_port(url)


@given(st.text("ab1._-:[]", max_size=12))
def test_every_accepted_host_fits_into_a_certificate(text):
    """Otherwise the command would stop every node."""
    try:
        host, _ = host_and_port(f"https://{text}")
    except ValueError:
        return
    assert _general_name(host)
