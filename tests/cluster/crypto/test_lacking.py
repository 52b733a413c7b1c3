"""Checks that `cryptography` still lacks the features in `LACKING` (`cluster/key_specs.py`).

Their future names in the library are unknown, so the tests search its names and try to load keys.
"""

import importlib
import inspect
import pkgutil
import re
from collections.abc import Iterator

import cryptography
import pytest
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import asymmetric
from cryptography.hazmat.primitives.asymmetric import ed25519
from cryptography.hazmat.primitives.serialization import load_der_private_key

from keycluster.cluster.key_specs import LACKING

SIGNS = {
    "ML_KEM_512": r"ml_?kem_?512",
    "SM2": r"sm2",
    "SM2PKE": r"sm2",
    "SM2DSA": r"sm2",
    "ED25519_PH_SHA_512": r"ed25519.*(ph\b|ph_|ph(private|public)|pre_?hash|digest)",
}
PRIVATE_KEYS = {
    "ML_KEM_512": "3054020100300b060960864801650304040104428040" + "01" * 64,
    "SM2": "3041020100301306072a8648ce3d020106082a811ccf5501822d042730250201010420" + "01" * 32,
}
"""Keys in PKCS #8 format."""


def public_names() -> Iterator[str]:
    """Lists the names of the asymmetric modules, their contents, and their classes' attributes."""
    for found in pkgutil.iter_modules(asymmetric.__path__):
        yield found.name
        for name, member in vars(importlib.import_module(f"{asymmetric.__name__}.{found.name}")).items():
            yield f"{found.name}.{name}"
            if inspect.isclass(member):
                yield from (f"{found.name}.{name}.{inner}" for inner in dir(member))


def advice(name: str, sign: object) -> str:
    return (
        f"cryptography {cryptography.__version__} seems to have {name} now ({sign}). Offer it with a new version of the"
        " region: move it from LACKING to the specs in cluster/key_specs.py, and add it to cluster/crypto/key_pairs.py."
    )


@pytest.mark.parametrize("name", sorted(LACKING))
def test_the_library_has_no_name_for_it(name: str) -> None:
    names = list(public_names())
    assert "mlkem.MLKEM768PrivateKey.decapsulate" in names
    found = [known for known in names if re.search(SIGNS[name], known, re.IGNORECASE)]
    assert not found, advice(name, found[0])


@pytest.mark.parametrize("name", PRIVATE_KEYS)
def test_the_library_reads_no_such_key(name: str) -> None:
    try:
        key = load_der_private_key(bytes.fromhex(PRIVATE_KEYS[name]), None)
    except UnsupportedAlgorithm, ValueError:
        return
    pytest.fail(advice(name, type(key).__name__))


def test_ed25519_takes_no_argument_that_could_ask_for_prehashing() -> None:
    parameters = list(inspect.signature(ed25519.Ed25519PrivateKey.sign).parameters)
    assert parameters == ["self", "data"], advice("ED25519_PH_SHA_512", f"sign takes {parameters}")
