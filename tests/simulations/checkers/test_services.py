"""An AWS managed key may be used only by its service, and only while the account gives that service access."""

import pytest

from keycluster.cluster.schema.iam.services import linked_role, linked_role_arn, managed_alias, principal_of
from keycluster.cluster.types import AccountId
from keycluster.simulations.checkers.history import NOT_MADE, Call, Outcome, ok, refused, unknown
from keycluster.simulations.checkers.services import check_services
from tests.support.simulations.checkers.histories import Script, described

KEYS = {
    "objects": "00000000-0000-8000-8000-00000000000a",
    "backup": "00000000-0000-8000-8000-00000000000b",
}
DENIED = refused("AccessDeniedException")
GONE = refused("UnrecognizedClientException")


class Services(Script):
    """A script on an account's AWS managed keys."""

    def let_in(self, service: str, unique_id: str) -> None:
        """Gives the service access. It assumes its role immediately, and the account describes the key."""
        role = {"RoleName": linked_role(service), "RoleId": unique_id}
        self.do("iam:CreateServiceLinkedRole", {"AWSServiceName": principal_of(service)}, ok({"Role": role}))
        answer = {
            "Credentials": {"AccessKeyId": f"ASIA{unique_id}"},
            "AssumedRoleUser": {"AssumedRoleId": f"{unique_id}:nightly"},
        }
        arn = linked_role_arn("aws", AccountId("123456789012"), service)
        self.do("sts:AssumeRole", {"RoleArn": arn, "DurationSeconds": 3600}, ok(answer))
        self.do("DescribeKey", {"KeyId": managed_alias(service)}, ok({"KeyMetadata": described(KEYS[service])}))

    def throw_out(self, service: str, outcome: Outcome | None = None) -> None:
        self.do("iam:DeleteServiceLinkedRole", {"RoleName": linked_role(service)}, outcome)

    def use(self, service: str, by: str | None, outcome: Outcome | None = None, operation: str = "Encrypt") -> Call:
        """Uses the service's key. `by` is the role's unique id, or None for the account's root."""
        key = f"arn:aws:kms:us-east-1:123456789012:key/{KEYS[service]}"
        return self.do(operation, {"KeyId": key}, outcome, access_key_id=None if by is None else f"ASIA{by}")

    def numbers(self) -> list[int]:
        """Returns the numbers of the calls that the checker reports."""
        return [int(failure.message[1:].partition(" ")[0]) for failure in check_services(self.history)]


@pytest.fixture
def script() -> Services:
    script = Services()
    script.let_in("objects", "AROA1")
    return script


def test_key_is_good_for_its_service_alone(script: Services) -> None:
    script.let_in("backup", "AROA2")
    script.use("objects", "AROA1")
    script.use("objects", None, DENIED)
    script.use("objects", None, operation="DescribeKey")
    wrong = [
        script.use("objects", None),
        script.use("objects", "AROA2"),
        script.use("objects", "X", operation="DescribeKey"),
        script.use("objects", "AROA1", DENIED),
        script.use("objects", None, DENIED, operation="DescribeKey"),
    ]
    assert script.numbers() == [call.number for call in wrong]


def test_service_that_was_thrown_out_uses_nothing(script: Services) -> None:
    """After regaining access, it must assume its new role."""
    script.throw_out("objects")
    script.use("objects", "AROA1", GONE)
    script.use("objects", "AROA1", DENIED)
    late = script.use("objects", "AROA1")
    script.let_in("objects", "AROA2")
    later = script.use("objects", "AROA1")
    script.use("objects", "AROA2")
    assert script.numbers() == [late.number, later.number]


def test_service_that_may_have_been_thrown_out_excuses_both(script: Services) -> None:
    script.throw_out("objects", unknown("DeadlineExceeded"))
    script.use("objects", "AROA1")
    script.use("objects", "AROA1", DENIED)
    assert script.numbers() == []


def test_service_stays_if_no_node_ever_threw_it_out(script: Services) -> None:
    script.use("objects", "AROA1")
    script.throw_out("objects", unknown("DeadlineExceeded"))
    script.history.calls[-1].made = NOT_MADE
    refused = script.use("objects", "AROA1", DENIED)
    assert script.numbers() == [refused.number]
