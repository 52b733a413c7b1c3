"""The checker detects errors that no state explains, even if the other models would accept them."""

import pytest

from keycluster.simulations.checkers.history import Members, Outcome, failed, refused, unknown
from keycluster.simulations.checkers.refusals import check_refusals
from tests.support.simulations.checkers.histories import Script

KEY = "00000000-0000-4000-8000-00000000000a"
OF_KEY = {"KeyId": KEY}
OF_BLOB = {"CiphertextBlob": b"blob"}


def _failures(operation: str, arguments: Members, outcome: Outcome, access_key_id: str | None = None) -> int:
    script = Script()
    script.do(operation, arguments, outcome, access_key_id=access_key_id)
    return len(check_refusals(script.history))


@pytest.mark.parametrize(
    ("operation", "arguments", "outcome"),
    [
        ("Encrypt", OF_KEY, refused("AccessDeniedException")),
        ("Encrypt", OF_KEY, refused("ValidationException")),
        ("Encrypt", OF_KEY, refused("LimitExceededException")),
        ("Encrypt", OF_KEY, refused("UnrecognizedClientException")),
        ("DescribeKey", OF_KEY, refused("InvalidCiphertextException")),
        ("ListKeys", {}, refused("SerializationException")),
        ("DisableKey", OF_KEY, refused("IdempotentParameterMismatchException")),
        ("Decrypt", OF_BLOB, failed("NodeNotTrusted")),
        ("Encrypt", OF_KEY, failed("ThrottlingException")),
    ],
)
def test_what_nothing_explains_is_found(operation: str, arguments: Members, outcome: Outcome) -> None:
    """No workload sends a request that should cause these errors."""
    assert _failures(operation, arguments, outcome) == 1


def test_a_slow_hsm_explains_throttling() -> None:
    assert _failures("GenerateRandom", {"CustomKeyStoreId": "cks-1"}, failed("ThrottlingException")) == 0


def test_id_of_another_request_explains_a_mismatch() -> None:
    """An identical request doesn't explain it, nor does one that began after the error was returned."""
    for other, is_found in (({**OF_KEY, "Description": "b"}, False), (OF_KEY, True)):
        script = Script()
        script.do("DisableKey", other, request_id="r")
        script.do("DisableKey", OF_KEY, refused("IdempotentParameterMismatchException"), request_id="r")
        script.do("EnableKey", OF_KEY, request_id="r")
        assert bool(check_refusals(script.history)) is is_found


@pytest.mark.parametrize(
    ("operation", "arguments", "outcome"),
    [
        ("Encrypt", OF_KEY, refused("DisabledException")),
        ("Decrypt", OF_BLOB, refused("AccessDeniedException")),
        ("ReEncrypt", OF_BLOB, refused("InvalidCiphertextException")),
        ("CreateAlias", OF_KEY, refused("AlreadyExistsException")),
        ("Encrypt", OF_KEY, failed("KeyUnavailableException")),
        ("CreateKey", {}, unknown("DeadlineExceeded")),
    ],
)
def test_what_others_judge_is_left_to_them(operation: str, arguments: Members, outcome: Outcome) -> None:
    """A key state, a ciphertext or a bad network link explains these errors."""
    assert _failures(operation, arguments, outcome) == 0


def test_access_key_may_be_unknown_only_where_somebody_can_withdraw_it() -> None:
    """The operator's own access key is never revoked."""
    unknown_client = refused("UnrecognizedClientException")
    assert _failures("DescribeKey", OF_KEY, unknown_client) == 1
    assert _failures("DescribeKey", OF_KEY, unknown_client, access_key_id="AKIA") == 0
