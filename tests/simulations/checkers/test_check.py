"""All checkers together: each one runs, none floods the report, and nothing passes silently."""

from keycluster.simulations.checkers.check import FAILURES_SHOWN, UNDECIDED, check_all
from keycluster.simulations.checkers.history import ok, refused
from tests.support.simulations.checkers.histories import Script, described

KEY = "00000000-0000-4000-8000-00000000000a"


def _script() -> Script:
    script = Script()
    script.do("CreateKey", {}, ok({"KeyMetadata": described(KEY)}), request_id="r")
    return script


def _checkers(script: Script) -> list[str]:
    return [failure.checker for failure in check_all(script.history)]


def test_each_checker_is_asked() -> None:
    """The history has one violation for each checker."""
    script = _script()
    assert check_all(script.history) == []
    script.do("DescribeKey", {"KeyId": KEY}, refused("NotFoundException"))
    script.do("Encrypt", {"KeyId": KEY, "Plaintext": b"x"}, refused("DisabledException"))
    script.do("Decrypt", {"CiphertextBlob": b"forged"}, ok({"KeyId": KEY, "Plaintext": b"x"}))
    script.do("CreateKey", {}, refused("LimitExceededException"), request_id="r")
    script.do("GetKeyPolicy", {"KeyId": KEY}, refused("ValidationException"))
    assert _checkers(script) == ["linearizability", "currency", "ciphertexts", "idempotency", "refusals"]


def test_register_is_checked_too() -> None:
    """The register is the core simulator's workload."""
    script = Script()
    script.write(1)
    script.read(2)
    assert _checkers(script) == ["linearizability"]


def test_one_bug_doesn_t_flood_the_report() -> None:
    """A limited number of failures is shown, with a count of the rest."""
    script = _script()
    for _ in range(100):
        script.do("Encrypt", {"KeyId": KEY, "Plaintext": b"x"}, refused("DisabledException"))
    failures = check_all(script.history)
    assert len(failures) == FAILURES_SHOWN
    assert f"(and {100 - FAILURES_SHOWN} more)" in failures[-1].message


def test_what_is_not_decided_is_a_failure() -> None:
    """A search that reaches its limit has not shown that the history is correct."""
    script = _script()
    script.do("DescribeKey", {"KeyId": KEY}, ok({"KeyMetadata": described(KEY)}))
    assert {failure.checker for failure in check_all(script.history, steps_max=1)} == {UNDECIDED}
    assert check_all(script.history, steps_max=1, known_keys=[KEY]) == []
