"""Imported material: only sound material gets in, only the same comes back, and none is used past its end."""

import math

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, NoEncryption, PrivateFormat
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from keycluster.cluster.crypto.import_token import WRAPPING_ALGORITHMS, parse_import_token
from keycluster.cluster.crypto.key_pairs import PrivateKey
from keycluster.cluster.key_formats import pkcs8
from keycluster.cluster.key_specs import KEY_SPECS
from keycluster.cluster.schema import limits
from keycluster.cluster.schema.keys.imports import DeleteExpiredKeyMaterial, Flaw
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.clock import ConfirmTime
from keycluster.cluster.schema.region.rotation import load_rotation
from keycluster.cluster.wire import errors
from keycluster.cluster.wire import operations as wire
from keycluster.node.common.system.helpers import RealHelpers
from keycluster.node.kms.serving import private_key_check
from tests.support.identity_machine import IdentityMachine
from tests.support.import_steps import maintain, now, refuses
from tests.support.key_material import RSA_AES, material_of, wrap
from tests.support.kinds_region import KindsRegion
from tests.support.policy_region import allow, deny, policy

DAY = 24 * 3600
SECRET = bytes(range(32))
FOR_EVER = "KEY_MATERIAL_DOES_NOT_EXPIRE"


@pytest.fixture
def region() -> KindsRegion:
    return KindsRegion()


@pytest.fixture
def key(region) -> str:
    return region.key(origin="EXTERNAL")


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", WRAPPING_ALGORITHMS)
@pytest.mark.parametrize("spec", [name for name, spec in KEY_SPECS.items() if spec.is_importable])
def test_each_kind_is_imported_by_each_wrapping_that_has_room_for_it(region, spec, algorithm) -> None:
    key = region.key(spec, origin="EXTERNAL")
    assert region.describe(key).key_state == "PendingImport"
    if algorithm.startswith("RSAES") and (spec.startswith("RSA") or spec == "ECC_NIST_P521"):
        with pytest.raises(errors.UnsupportedOperationException, match="too long"):
            region.parameters(key, algorithm)
        return
    region.put(key, material_of(spec), algorithm=algorithm)
    described = region.describe(key)
    assert (described.key_state, described.expiration_model, described.valid_to) == ("Enabled", FOR_EVER, None)
    is_same = region.context.cached_key(key).secret == material_of(spec)
    assert is_same


@pytest.mark.slow
def test_p521_fits_a_longer_wrapping_key(region) -> None:
    key, algorithm = region.key("ECC_NIST_P521", origin="EXTERNAL"), "RSAES_OAEP_SHA_256"
    region.put(key, material_of("ECC_NIST_P521"), region.parameters(key, algorithm, "RSA_4096"), algorithm)
    assert region.describe(key).enabled


def test_only_the_first_material_brings_a_key_back_and_old_blobs_open_again(region, key) -> None:
    named = region.put(key, SECRET, key_material_description="from the safe").key_material_id
    blob = region.ask("Encrypt", key_id=key, plaintext=b"x").ciphertext_blob
    token = region.machine.key(key).current.token

    assert region.ask("DeleteImportedKeyMaterial", key_id=key).key_material_id == named
    assert token not in region.machine.rows()[Table.KEYS][key.encode()]
    assert load_rotation(region.machine.state).erased_at == region.machine.entries[-1].index
    with pytest.raises(errors.KMSInvalidStateException, match="pending import"):
        region.ask("Decrypt", ciphertext_blob=blob)
    refuses(region, errors.IncorrectKeyMaterialException, key, bytes(32))
    refuses(region, errors.IncorrectKeyMaterialException, key, SECRET, import_type="NEW_KEY_MATERIAL")
    refuses(region, errors.IncorrectKeyMaterialException, key, SECRET, key_material_id="0" * 64)

    region.put(key, SECRET, key_material_id=named)
    assert region.ask("Decrypt", ciphertext_blob=blob).plaintext == b"x"
    (entry,) = region.ask("ListKeyRotations", key_id=key, include_key_material="ALL_KEY_MATERIAL").rotations
    assert (entry.key_material_id, entry.import_state, entry.key_material_description) == (
        named,
        "IMPORTED",
        "from the safe",
    )


def test_a_key_pair_takes_no_other_private_key(region) -> None:
    key = region.key("ECC_NIST_P256", origin="EXTERNAL")
    region.put(key, material_of("ECC_NIST_P256"))
    refuses(region, errors.IncorrectKeyMaterialException, key, material_of("ECC_NIST_P256", 1))


def test_an_import_enables_no_key_that_has_its_material_and_is_disabled(region, key) -> None:
    region.put(key, SECRET)
    region.ask("DisableKey", key_id=key)
    region.put(key, SECRET)
    assert region.describe(key).key_state == "Disabled"


def test_a_cancelled_deletion_leaves_a_key_without_material_pending_import(region, key) -> None:
    region.ask("ScheduleKeyDeletion", key_id=key)
    region.ask("CancelKeyDeletion", key_id=key)
    assert region.describe(key).key_state == "PendingImport"


def test_material_is_unusable_from_the_second_of_its_end_and_erased_soon_after(region, key) -> None:
    region.put(key, SECRET, valid_to=now(region) + 100)
    region.machine.pass_time(99)
    maintain(region)
    region.ask("Encrypt", key_id=key, plaintext=b"x")
    region.machine.pass_time(1)
    with pytest.raises(errors.KMSInvalidStateException, match="pending import"):
        region.ask("Encrypt", key_id=key, plaintext=b"x")
    assert (region.describe(key).key_state, region.describe(key).valid_to) == ("PendingImport", None)
    maintain(region)
    assert not region.machine.key(key).current.token


def test_a_late_erasure_spares_material_that_was_imported_again(region, key) -> None:
    region.put(key, SECRET, valid_to=now(region) + 100)
    region.machine.pass_time(100)
    region.put(key, SECRET, valid_to=now(region) + 100)
    assert (
        region.machine.code(DeleteExpiredKeyMaterial(key), caller=region.machine.region_speaks)
        == "KMSInvalidStateException"
    )
    assert region.describe(key).enabled


def test_a_leap_in_time_erases_nothing_until_it_is_confirmed(region, key) -> None:
    region.put(key, SECRET, valid_to=now(region) + DAY)
    region.machine.pass_time(2 * DAY, running=False)
    maintain(region)
    assert "leapt" in region.machine.refusal(DeleteExpiredKeyMaterial(key), caller=region.machine.region_speaks)[1]
    assert region.machine.key(key).current.token
    region.machine.ok(ConfirmTime())
    maintain(region)
    assert not region.machine.key(key).current.token


@pytest.mark.parametrize("ahead", [0, -1, 365 * DAY + 1, 1e300, -1e300, math.inf, math.nan])
def test_an_end_must_be_within_the_next_year(region, key, ahead) -> None:
    refuses(region, errors.ValidationException, key, SECRET, valid_to=now(region) + ahead)


def test_an_end_and_its_model_must_agree(region, key) -> None:
    refuses(region, errors.ValidationException, key, SECRET, expiration_model=None)
    refuses(region, errors.ValidationException, key, SECRET, expiration_model=FOR_EVER, valid_to=now(region) + 1)


def test_a_token_serves_for_24_hours_and_then_its_secret_goes(region, key) -> None:
    parameters = region.parameters(key)
    region.machine.pass_time(DAY - 1)
    maintain(region)
    region.put(key, SECRET, parameters)
    region.machine.pass_time(1)
    refuses(region, errors.ExpiredImportTokenException, key, SECRET, parameters)
    maintain(region)
    assert region.machine.key(key).imported.secrets == ()
    refuses(region, errors.ExpiredImportTokenException, key, SECRET, parameters)


@pytest.mark.slow
def test_a_key_has_only_so_many_tokens_at_a_time(region, key) -> None:
    region.context.entropy.new_private_key = lambda spec: material_of(spec.name)
    for _ in range(limits.IMPORT_TOKENS_MAX):
        region.parameters(key)
    with pytest.raises(errors.LimitExceededException):
        region.parameters(key)
    region.machine.pass_time(DAY)
    region.parameters(key)


def test_a_token_that_is_altered_or_of_another_key_is_invalid(region, key) -> None:
    parameters = region.parameters(key)
    token = parameters.import_token
    flipped = [token[:at] + bytes([token[at] ^ 1]) + token[at + 1 :] for at in (*range(130), len(token) - 1)]
    foreign = region.parameters(region.key(origin="EXTERNAL")).import_token
    for wrong in (*flipped, token[:-1], token + b"\0", b"\2", foreign):
        refuses(region, errors.InvalidImportTokenException, key, SECRET, parameters, import_token=wrong)


@settings(database=None)
@given(st.binary(max_size=200))
def test_other_bytes_are_no_token(content) -> None:
    assert parse_import_token(content) is parse_import_token(b"\2\0\x08\0" + content) is None


@pytest.mark.parametrize("algorithm", WRAPPING_ALGORITHMS)
def test_another_wrapping_than_the_tokens_does_not_open(region, key, algorithm) -> None:
    parameters = region.parameters(key, algorithm)
    good = wrap(SECRET, parameters.public_key, algorithm)
    others = [wrap(SECRET, parameters.public_key, other) for other in WRAPPING_ALGORITHMS if other != algorithm]
    for wrong in (
        *others,
        good[:-1],
        good[:-8],
        good + b"\0",
        wrap(SECRET, region.parameters(key).public_key, algorithm),
    ):
        refuses(region, errors.InvalidCiphertextException, key, SECRET, parameters, encrypted_key_material=wrong)


def loaded(spec: str, number: int = 0):
    return PrivateKey(KEY_SPECS[spec], material_of(spec, number)).loaded


def rsa_of(p: int, q: int, e: int = 65537, *, off: int = 0) -> bytes:
    d = pow(e, -1, math.lcm(p - 1, q - 1))
    numbers = rsa.RSAPrivateNumbers(
        p, q, d, d % (p - 1) + off, d % (q - 1), pow(q, -1, p), rsa.RSAPublicNumbers(e, p * q)
    )
    return pkcs8(numbers.private_key(unsafe_skip_rsa_key_validation=True))


def prime_after(number: int) -> int:
    small = math.factorial(1000)
    return next(n for n in range(number + 1, 2 * number) if math.gcd(n, small) == 1 and pow(2, n - 1, n) == 1)


def primes() -> tuple[int, int]:
    return prime_after(13 << 1020), prime_after(15 << 1020)


UNFIT = {
    "short": ("SYMMETRIC_DEFAULT", lambda: bytes(31)),
    "long": ("SYMMETRIC_DEFAULT", lambda: bytes(33)),
    "short for its hash": ("HMAC_384", lambda: bytes(47)),
    "longer than a block": ("HMAC_256", lambda: bytes(129)),
    "no key": ("ECC_NIST_P256", lambda: SECRET),
    "huge": ("RSA_2048", lambda: bytes(5_000)),
    "another kind": ("RSA_2048", lambda: material_of("ECC_NIST_P256")),
    "another curve": ("ECC_NIST_P256", lambda: material_of("ECC_SECG_P256K1")),
    "another size": ("RSA_3072", lambda: material_of("RSA_2048")),
    "trailing bytes": ("ECC_NIST_P256", lambda: material_of("ECC_NIST_P256") + b"\0"),
    "another key's point": (
        "ECC_NIST_P256",
        lambda: material_of("ECC_NIST_P256")[:-64] + material_of("ECC_NIST_P256", 1)[-64:],
    ),
    "PKCS #1": (
        "RSA_2048",
        lambda: loaded("RSA_2048").private_bytes(Encoding.DER, PrivateFormat.TraditionalOpenSSL, NoEncryption()),
    ),
    "encrypted": (
        "RSA_2048",
        lambda: loaded("RSA_2048").private_bytes(Encoding.DER, PrivateFormat.PKCS8, BestAvailableEncryption(b"x")),
    ),
    "exponent 3": ("RSA_2048", lambda: pkcs8(rsa.generate_private_key(3, 2048))),
    "huge exponent": ("RSA_2048", lambda: rsa_of(*primes(), 2**61 - 1)),
    "close primes": ("RSA_2048", lambda: rsa_of(primes()[0], prime_after(primes()[0]))),
    "a small prime": ("RSA_2048", lambda: rsa_of(prime_after(13 << 900), prime_after(15 << 1140))),
    "no prime": ("RSA_2048", lambda: rsa_of(primes()[0], (15 << 1020) + 3)),
    "inconsistent": ("RSA_2048", lambda: rsa_of(*primes(), off=2)),
}


@pytest.mark.parametrize(("version", "text"), [(3, "doesn't fit the key spec"), (4, "must be exactly 32 raw bytes")])
def test_the_right_length_is_named_from_version_4(version, text) -> None:
    region = KindsRegion(IdentityMachine(version=version))
    key = region.key("SYMMETRIC_DEFAULT", origin="EXTERNAL")
    with pytest.raises(errors.IncorrectKeyMaterialException) as refusal:
        region.put(key, bytes(44), region.parameters(key))
    assert text in refusal.value.message


@pytest.mark.slow
@pytest.mark.parametrize("case", UNFIT)
def test_unfit_material_is_refused(region, case) -> None:
    spec, make = UNFIT[case]
    refuses(region, errors.IncorrectKeyMaterialException, region.key(spec, origin="EXTERNAL"), make())


@pytest.mark.slow
async def test_the_real_process_tells_a_sound_key_from_an_inconsistent_one() -> None:
    sound = rsa_of(*primes())
    for material, expected in ((sound, sound), (rsa_of(*primes(), off=2), b"")):
        question = private_key_check.encode_request(KEY_SPECS["RSA_2048"], material)
        assert await RealHelpers().run_apart(private_key_check.__name__, question) == expected


def test_nothing_is_made_or_unwrapped_for_a_caller_without_the_right(region, key) -> None:
    parameters = region.parameters(key)
    region.machine.create_user("nobody")
    caller = region.machine.caller_with(region.machine.create_access_key("nobody"))
    region.context.entropy.new_private_key = None
    request = wire.ImportKeyMaterialRequest(
        key_id=key, import_token=parameters.import_token, encrypted_key_material=b"x", expiration_model=FOR_EVER
    )
    assert region.body("ImportKeyMaterial", request, caller=caller).material is Flaw.NOT_TRIED
    refuses(region, errors.AccessDeniedException, key, SECRET, parameters, caller=caller)
    with pytest.raises(errors.AccessDeniedException):
        region.parameters(key, caller=caller)
    with pytest.raises(errors.AccessDeniedException):
        region.key("RSA_4096", caller=caller)


def test_a_node_that_has_not_heard_of_a_token_asks_to_try_again(region, key) -> None:
    parameters = region.parameters(key)
    request = wire.ImportKeyMaterialRequest(
        key_id=key, import_token=parameters.import_token, encrypted_key_material=b"x", expiration_model=FOR_EVER
    )
    body = replace(region.body("ImportKeyMaterial", request), material=Flaw.NOT_TRIED)
    assert region.machine.apply(body).error().retryable


def test_policies_decide_by_wrapping_and_expiry(region) -> None:
    conditions = (
        {"StringEquals": {"kms:WrappingAlgorithm": "RSAES_OAEP_SHA_1"}},
        {"StringEquals": {"kms:WrappingKeySpec": "RSA_3072"}},
        {"StringEquals": {"kms:ExpirationModel": FOR_EVER}},
        {"DateGreaterThan": {"kms:ValidTo": str(int(now(region)) + DAY)}},
    )
    root = region.machine.caller.principal
    key = region.key(
        origin="EXTERNAL",
        policy=policy(allow("kms:*", root), *(deny("kms:*", root, Condition=one) for one in conditions)),
    )
    for wrapping in (("RSAES_OAEP_SHA_1", "RSA_2048"), (RSA_AES, "RSA_3072")):
        with pytest.raises(errors.AccessDeniedException):
            region.parameters(key, *wrapping)
    refuses(region, errors.AccessDeniedException, key, SECRET)
    refuses(region, errors.AccessDeniedException, key, SECRET, valid_to=now(region) + 2 * DAY)
    region.put(key, SECRET, valid_to=now(region) + 60)
