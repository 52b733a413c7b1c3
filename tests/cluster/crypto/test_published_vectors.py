"""The handlers match the test vectors of NIST and Project Wycheproof (`vectors/README.md`)."""

import gzip
import hashlib
import json
from collections import Counter, defaultdict
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from keycluster.cluster.key_specs import DIGEST, EXTERNAL_MU, RAW, Family
from tests.support.cluster.crypto.pairs import PAIRS, KnownKey, Pair, digest_name
from tests.support.kinds_region import KindsRegion

WITHOUT_VECTORS = {
    # The blob is the project's own format. Its vectors are in docs/internals/formats.md.
    "SYMMETRIC_DEFAULT-SYMMETRIC_DEFAULT",
    # CAVP's files have salts of other lengths here than the 64 bytes of KMS. Wycheproof has no file.
    "RSA_3072-RSASSA_PSS_SHA_512",
}
ABOUT = ("publisher", "origin", "spec", "algorithm", "kind")


@cache
def cases_by_pair() -> dict[str, list[dict[str, Any]]]:
    cases = defaultdict(list)
    for case in json.loads(gzip.decompress((Path(__file__).parent / "vectors/excerpt.json.gz").read_bytes())):
        values = {name: bytes.fromhex(it) for name, it in case.items() if name not in ABOUT and isinstance(it, str)}
        cases[f"{case['spec']}-{case['algorithm']}"].append(case | values)
    return dict(cases)


def messages(pair: Pair, case: dict[str, Any]) -> list[tuple[bytes, str]]:
    """The case's message in each type that follows from it."""
    if "mu" in case:
        return [(case["mu"], EXTERNAL_MU)]
    message = case["message"]
    if pair.spec.family in (Family.RSA, Family.ECC):
        return [(message, RAW), (hashlib.new(digest_name(pair.algorithm), message).digest(), DIGEST)]
    return [(message, RAW)]


def is_answered(key: KnownKey, case: dict[str, Any]) -> bool:
    match case:
        case {"kind": "public", "public": public}:
            return key.public == public
        case {"kind": "sign", "signature": signature}:
            return all(key.sign(*message) == signature for message in messages(key.pair, case))
        case {"kind": "verify", "signature": signature, "valid": valid}:
            return all(key.verifies(*message, signature) is valid for message in messages(key.pair, case))
        case {"kind": "mac", "message": message, "start": start}:
            return key.mac(message).startswith(start)
        case {"kind": "verify_mac", "message": message, "mac": mac, "valid": valid}:
            return key.verifies_mac(message, mac) is valid and (key.mac(message) == mac) is valid
    match case:
        case {"kind": "decrypt", "ciphertext": ciphertext, "plaintext": plaintext}:
            return key.decrypt(ciphertext) == plaintext
        case {"kind": "agree", "peer": peer, "secret": secret}:
            return key.agree(peer) == secret
        case {"kind": "decapsulate", "ciphertext": ciphertext, "secret": secret}:
            return key.decapsulate(ciphertext) == secret
    raise AssertionError(f"no such kind: {case['kind']}")


@pytest.mark.slow
@pytest.mark.parametrize("pair", [pair for pair in PAIRS if str(pair) not in WITHOUT_VECTORS], ids=str)
def test_the_published_answers_are_given(pair: Pair) -> None:
    region = KindsRegion()

    @cache
    def key_with(material: bytes, is_public: bool) -> KnownKey:
        return (KnownKey.of_public if is_public else KnownKey)(region, pair, material)

    def key_of(case: dict[str, Any]) -> KnownKey:
        is_public = case["kind"] == "verify"
        return key_with(case["public" if is_public else "private" if pair.spec.is_pair else "secret"], is_public)

    assert [case["origin"] for case in cases_by_pair()[str(pair)] if not is_answered(key_of(case), case)] == []


def test_every_pair_has_a_vector_that_succeeds_or_a_reason_why_not() -> None:
    """A pair with refusals alone would be passed by a handler that refuses everything."""
    succeeding = {
        name
        for name, cases in cases_by_pair().items()
        for case in cases
        if case["kind"] != "public" and case.get("valid", True) and None not in case.values()
    }
    assert succeeding == {str(pair) for pair in PAIRS} - WITHOUT_VECTORS
    cases = Counter(case["publisher"] for cases in cases_by_pair().values() for case in cases)
    pairs = Counter(name for cases in cases_by_pair().values() for name in {case["publisher"] for case in cases})
    print(f"\n{len(succeeding)} of {len(PAIRS)} pairs have {cases.total()} published vectors")
    for publisher, count in cases.items():
        print(f"{publisher}: {count} vectors for {pairs[publisher]} pairs")
