"""The checkers' model of keys in a custom key store that is connected and disconnected."""

import pytest

from keycluster.simulations.checkers.check import check_all
from keycluster.simulations.checkers.history import Call, ok, refused, unknown
from tests.support.simulations.checkers.histories import Script, described

KEY, STORE = "00000000-0000-4000-8000-00000000000a", "cks-1"
OF_STORE = {"CustomKeyStoreId": STORE}


class StoreScript(Script):
    """A script on a key in a connected store."""

    def __init__(self) -> None:
        super().__init__()
        self.used = 0
        self.do("ConnectCustomKeyStore", OF_STORE)
        self.do("CreateKey", OF_STORE, ok({"KeyMetadata": described(KEY, **OF_STORE)}), key=KEY)

    def begin_use(self) -> Call:
        return self.begin("Encrypt", {"KeyId": KEY, "Plaintext": b"x"}, key=KEY)

    def end_use(self, call: Call) -> Call:
        self.used += 1
        blob = bytes((1, 2)) + bytes(34) + bytes((self.used,)) * 30
        return self.end(call, ok({"KeyId": f"arn:aws:kms:r:0:key/{KEY}", "CiphertextBlob": blob}))

    def findings(self) -> set[str]:
        return {failure.checker for failure in check_all(self.history)}


def test_no_use_after_a_disconnect() -> None:
    """A call that began before the disconnect may still succeed."""
    script = StoreScript()
    early = script.begin_use()
    script.do("DisconnectCustomKeyStore", OF_STORE)
    script.end_use(early)
    assert script.findings() == set()
    script.end_use(script.begin_use())
    assert script.findings() == {"currency"}


@pytest.mark.parametrize("is_answered", [True, False])
def test_a_connect_allows_uses_again(is_answered: bool) -> None:
    """That includes a connect whose response was lost."""
    script = StoreScript()
    script.do("DisconnectCustomKeyStore", OF_STORE)
    script.do("ConnectCustomKeyStore", OF_STORE, None if is_answered else unknown())
    script.end_use(script.begin_use())
    assert script.findings() == set()


def test_an_unavailable_key_hides_its_own_state() -> None:
    """The key keeps its state, and its uses are rejected as if it were pending deletion."""
    script = StoreScript()
    script.do("DisconnectCustomKeyStore", OF_STORE)
    shown = described(KEY, KeyState="Unavailable", **OF_STORE)
    script.do("DescribeKey", {"KeyId": KEY}, ok({"KeyMetadata": shown}), key=KEY)
    script.end(script.begin_use(), refused("KMSInvalidStateException"))
    script.do("ConnectCustomKeyStore", OF_STORE)
    script.do("DescribeKey", {"KeyId": KEY}, ok({"KeyMetadata": described(KEY, **OF_STORE)}), key=KEY)
    assert script.findings() == set()


def test_only_keys_in_a_store_are_unavailable() -> None:
    """That state is a violation for any other key, and so is a rejected rotation."""
    script = Script()
    script.do("CreateKey", {}, ok({"KeyMetadata": described(KEY)}), key=KEY)
    script.do("DescribeKey", {"KeyId": KEY}, ok({"KeyMetadata": described(KEY, KeyState="Unavailable")}), key=KEY)
    script.do("RotateKeyOnDemand", {"KeyId": KEY}, refused("UnsupportedOperationException"), key=KEY)
    assert {failure.checker for failure in check_all(script.history)} == {"linearizability", "refusals"}


def test_refusals_of_a_store_are_for_calls_that_name_one() -> None:
    """CreateKey may meet a store that is disconnected, or HSMs in one AZ only."""
    for code in ("CustomKeyStoreInvalidStateException", "CloudHsmClusterInvalidConfigurationException"):
        script = StoreScript()
        script.do("CreateKey", OF_STORE, refused(code))
        assert script.findings() == set()
        script.do("CreateKey", {}, refused(code))
        assert script.findings() == {"refusals"}
