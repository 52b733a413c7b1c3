"""Simulated randomness is reproducible, and the HPKE stand-in has the real sizes and guarantees."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keycluster.cluster.environment import Entropy, WrapError
from keycluster.cluster.key_specs import KEY_SPECS
from keycluster.node.common.system.environment import RealEntropy
from keycluster.node.kms.audit.digests.signing_key import DigestKey
from keycluster.simulations.region.environment.entropy import SimEntropy


def test_same_seed_gives_the_same() -> None:
    """Bytes, jitter, key pairs and wraps depend only on the seed and on earlier calls."""

    def draw(seed: str) -> list[object]:
        entropy = SimEntropy(seed)
        pair = entropy.new_wrap_key_pair()
        return [entropy.random_bytes(20), entropy.jitter().random(), entropy.jitter().random(), pair,
                entropy.wrap(b"secret", to=pair.public, info=b"")]  # fmt: skip

    assert draw("a") == draw("a")
    assert all(one != other for one, other in zip(draw("a"), draw("b"), strict=True))


@given(st.binary(max_size=100), st.binary(max_size=20))
def test_wrap_opens_with_its_key_and_info_only(plaintext: bytes, info: bytes) -> None:
    """A wrap never reveals its content."""
    entropy = SimEntropy("x")
    pair, other = entropy.new_wrap_key_pair(), entropy.new_wrap_key_pair()
    wrapped = entropy.wrap(plaintext, to=pair.public, info=info)
    assert entropy.unwrap(wrapped, key_pair=pair, info=info) == plaintext
    assert wrapped != entropy.wrap(plaintext, to=pair.public, info=info)
    assert len(plaintext) < 8 or plaintext not in wrapped
    for key_pair, wrong_info in ((other, info), (pair, info + b"!")):
        with pytest.raises(WrapError):
            entropy.unwrap(wrapped, key_pair=key_pair, info=wrong_info)


@given(st.data())
def test_changed_wrap_does_not_open(data: st.DataObject) -> None:
    """Covers any flipped bit, and any truncation."""
    entropy = SimEntropy("x")
    pair = entropy.new_wrap_key_pair()
    wrapped = entropy.wrap(b"thirty-two bytes of a domain key", to=pair.public, info=b"i")
    position = data.draw(st.integers(0, len(wrapped) - 1))
    changed = bytearray(wrapped)
    changed[position] ^= 1 << data.draw(st.integers(0, 7))
    for broken in (bytes(changed), wrapped[:position]):
        with pytest.raises(WrapError):
            entropy.unwrap(broken, key_pair=pair, info=b"i")


@pytest.mark.parametrize("size", [0, 1, 32, 1000])
def test_sizes_are_the_real_ones(size: int) -> None:
    """Keys, wraps and errors look like HPKE's."""

    def sizes(entropy: Entropy) -> list[int]:
        pair = entropy.new_wrap_key_pair()
        wrapped = entropy.wrap(bytes(size), to=pair.public, info=b"info")
        with pytest.raises(WrapError):
            entropy.wrap(b"", to=pair.public[:-1], info=b"")
        return [len(pair.private), len(pair.public), len(wrapped), len(entropy.random_bytes(size))]

    assert sizes(SimEntropy("x")) == sizes(RealEntropy())


def test_signing_key_is_like_a_real_one() -> None:
    """It is an RSA key of the real size, and is the same in each run."""
    spec = KEY_SPECS["RSA_3072"]
    fixed, real = SimEntropy("a").new_private_key(spec), RealEntropy().new_private_key(spec)
    assert fixed == SimEntropy("b").new_private_key(spec)
    assert [len(DigestKey(key).sign(b"x")) for key in (fixed, real)] == [384, 384]
