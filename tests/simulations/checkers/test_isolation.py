"""The checker detects leaks between accounts, and accepts denials of cross-account calls."""

import pytest

from keycluster.simulations.checkers.check import check_all
from keycluster.simulations.checkers.history import Call, Outcome, ok, refused, unknown
from keycluster.simulations.checkers.isolation import check_isolation
from tests.support.simulations.checkers.histories import Script, described

KEY = "00000000-0000-4000-8000-00000000000a"
OTHER = "00000000-0000-4000-8000-00000000000b"
BLOB = bytes(range(64))
A, B = "111111111111", "222222222222"
ARN = f"arn:aws:kms:us-east-1:{A}:key/"
STORE = "cks-0123456789abcdef0"
DENIED, NOT_FOUND = refused("AccessDeniedException"), refused("NotFoundException")
NO_STORE = refused("CustomKeyStoreNotFoundException")


def script() -> Script:
    """Account A has a key, a ciphertext and a custom key store; the calls that follow are B's."""
    made = Script(account=B)
    made.do("CreateCustomKeyStore", {}, ok({"CustomKeyStoreId": STORE}), account=A)
    made.do("CreateKey", {}, ok({"KeyMetadata": described(KEY, Arn=ARN + KEY)}), account=A, request_id="native/01")
    sealed = ok({"KeyId": ARN + KEY, "CiphertextBlob": BLOB})
    made.do("Encrypt", {"KeyId": KEY, "Plaintext": b"x"}, sealed, account=A)
    return made


@pytest.mark.parametrize(
    ("operation", "arguments", "due"),
    [
        ("DescribeKey", {"KeyId": KEY}, NOT_FOUND),
        ("DisableKey", {"KeyId": ARN + KEY}, DENIED),
        ("Encrypt", {"KeyId": f"arn:aws:kms:us-east-1:{A}:alias/a", "Plaintext": b"x"}, DENIED),
        ("CreateAlias", {"AliasName": "alias/a", "TargetKeyId": KEY}, NOT_FOUND),
        ("Decrypt", {"CiphertextBlob": BLOB}, DENIED),
        ("Decrypt", {"CiphertextBlob": BLOB, "KeyId": KEY}, NOT_FOUND),
        ("ConnectCustomKeyStore", {"CustomKeyStoreId": STORE}, NO_STORE),
    ],
)
def test_call_for_anothers_key_has_one_good_answer(operation: str, arguments: dict[str, object], due: Outcome) -> None:
    """The valid error depends on how the key is named. Success, or a more revealing error, is a violation."""

    def found(outcome: Outcome) -> set[str]:
        asked = script()
        asked.do(operation, dict(arguments), outcome)
        return {failure.checker for failure in check_all(asked.history)}

    assert found(due) == found(unknown("DeadlineExceeded")) == set()
    assert found(refused("DisabledException")) == found(ok({})) == {"isolation"}


def test_change_of_anothers_key_that_was_made_is_found_without_its_answer() -> None:
    """The nodes' own records reveal the write."""
    asked = script()
    lost = asked.do("DisableKey", {"KeyId": KEY}, unknown("DeadlineExceeded"))
    assert check_isolation(asked.history) == []
    lost.made = asked.history.events
    assert len(check_isolation(asked.history)) == 1


def test_list_that_shows_anothers_key_is_found() -> None:
    asked = script()
    asked.do("ListKeys", {}, ok({"Keys": [{"KeyId": KEY, "KeyArn": ARN + KEY}]}))
    assert len(check_isolation(asked.history)) == 1


def _create(made: Script, outcome: Outcome, description: str = "") -> Call:
    return made.do("CreateKey", {"Description": description}, outcome, request_id="native/01")


def test_request_id_means_something_to_its_own_account_only() -> None:
    """Another account's request is a separate write, even with the same id and parameters."""
    asked = script()
    _create(asked, ok({"KeyMetadata": described(OTHER, Arn=ARN.replace(A, B) + OTHER)}))
    assert check_all(asked.history) == []
    _create(asked, refused("IdempotentParameterMismatchException"), "another")
    assert check_isolation(asked.history) == []
    asked = script()
    _create(asked, refused("IdempotentParameterMismatchException"))
    assert len(check_isolation(asked.history)) == 1
    asked = script()
    _create(asked, ok({"KeyMetadata": described(KEY, Arn=ARN + KEY)}))
    assert len(check_isolation(asked.history)) == 1


def test_same_alias_name_in_two_accounts_is_two_aliases() -> None:
    """Each account's calls are checked separately."""
    asked = script()
    asked.do("CreateKey", {}, ok({"KeyMetadata": described(OTHER)}))
    for key, account in ((KEY, A), (OTHER, B)):
        asked.do("CreateAlias", {"AliasName": "alias/a", "TargetKeyId": key}, account=account)
    for key, account in ((KEY, A), (OTHER, B)):
        asked.do("DescribeKey", {"KeyId": "alias/a"}, ok({"KeyMetadata": described(key)}), account=account)
    assert check_all(asked.history) == []
    asked.do("DescribeKey", {"KeyId": "alias/a"}, ok({"KeyMetadata": described(KEY)}))
    assert "linearizability" in {failure.checker for failure in check_all(asked.history)}
