"""Converts the audit records of operators' commands for accounts and the guardrail to steps (account rule A10).

`suspensions.py` then completes the steps from each account's other records.
"""

from collections.abc import Iterable
from typing import Final

from keycluster.cluster.authorisation.policy import default_policy
from keycluster.cluster.schema.replay.revocations import BY_CLOSURE, Revocation
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire.arn import Arn
from keycluster.trail.replay.steps import Incomplete, Step, Steps, end_of_window, text_in, texts_in
from keycluster.trail.replay.writes import WriteRecord


def _seconds(record: WriteRecord) -> int:
    return int(record.event.write_time.timestamp())


def _suspend(record: WriteRecord) -> Iterable[Step]:
    return [Step(Revocation.SUSPEND_ACCOUNT, text_in(record.parameters, "account"), time=_seconds(record))]


def _resume(record: WriteRecord) -> Iterable[Step]:
    """The record doesn't say whether an account was being closed, and the closure may be in the backup."""
    for account in dict.fromkeys(texts_in(record.parameters, "accounts")):
        yield Step(Revocation.SUSPEND_ACCOUNT, account, is_undo=True)
        yield Step(Revocation.CANCEL_CLOSURE, account)


def _closure(record: WriteRecord, account: str, date: int) -> Iterable[Step]:
    return [
        Step(Revocation.SUSPEND_ACCOUNT, account, BY_CLOSURE, time=_seconds(record)),
        Step(Revocation.CLOSE_ACCOUNT, account, time=date),
    ]


def _close(record: WriteRecord) -> Iterable[Step]:
    return _closure(record, text_in(record.parameters, "account"), end_of_window(record))


def _erase(record: WriteRecord) -> Iterable[Step]:
    return _closure(record, text_in(record.response, "account"), _seconds(record))


def _set_guardrail(record: WriteRecord) -> Iterable[Step]:
    if record.parameters.get("policy") in (None, ""):
        return [Step(Revocation.EXTEND_GUARDRAIL, is_undo=True)]
    return [Step(Revocation.EXTEND_GUARDRAIL, value=text_in(record.parameters, "policy"))]


def _reset_key_policy(record: WriteRecord) -> Iterable[Step]:
    """The key's account comes from its ARN, because the record is in the operator's trail."""
    text = text_in(record.response, "arn")
    if (arn := Arn.parse(text)) is None:
        raise Incomplete("arn")
    policy = default_policy(AccountId(arn.account), arn.partition)
    return [Step(Revocation.NARROW_KEY_POLICY, text.rpartition("/")[2], value=policy)]


ACCOUNT_STEPS: Final[dict[str, Steps]] = {
    "SuspendAccount": _suspend,
    "ResumeAccounts": _resume,
    "CloseAccount": _close,
    "EraseAccount": _erase,
    "SetGuardrail": _set_guardrail,
    "ResetKeyPolicy": _reset_key_policy,
}
