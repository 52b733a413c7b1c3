"""Each of an operator's writes to accounts and the guardrail, and the state that their replay must leave."""

import json
import time

import pytest

from keycluster import errors

SUSPENDED, RESUMED, CLOSED, SAVED, NEW = (f"77770000000{number}" for number in range(5))
DAY = 86_400


def guardrail(action):
    condition = {"StringEquals": {"aws:PrincipalAccount": RESUMED}}
    statement = {"Sid": "Same", "Effect": "Deny", "Action": action, "Resource": "*", "Condition": condition}
    return json.dumps({"Version": "2012-10-17", "Statement": statement})


async def set_up(operator):
    """Returns a key whose policy allows more than the default."""
    for account in (SUSPENDED, RESUMED, CLOSED, SAVED):
        await operator.create_access_key(account=account)
    await operator.close_account(account=SAVED, pending_window_in_days=7)
    await operator.set_guardrail(policy=guardrail("kms:Sign"))
    statement = {"Effect": "Allow", "Principal": {"AWS": "*"}, "Action": "kms:*", "Resource": "*"}
    return (await operator.create_key(policy=json.dumps({"Statement": statement}))).key_metadata.arn


async def write(operator, key):
    await operator.name_account(account=SUSPENDED, name="late-payer")
    for account in (SUSPENDED, RESUMED):
        await operator.suspend_account(account=account)
    await operator.resume_accounts(accounts=[RESUMED, SAVED])
    await operator.create_account(name="brief", account=NEW)
    await operator.close_account(account=NEW)
    await operator.close_account(account=CLOSED, pending_window_in_days=20)
    await operator.set_guardrail(policy=guardrail("iam:PassRole"))
    leaked = {"access_key_id": "AKIA" + "A" * 16, "grant_ids": ["0" * 64]}
    await operator.revoke_grants_made_by(access_key_id=leaked["access_key_id"])
    await operator.revoke_grants_made_by(key_id=key.rpartition("/")[2], **leaked)
    await operator.reset_key_policy(key_id=key)


async def check_restored(operator, key):
    found = [await operator.describe_account(account=one) for one in (SUSPENDED, RESUMED, SAVED, CLOSED, "brief")]
    assert [one.state for one in found] == ["Suspended", "Active", "Suspended", "Closing", "Closing"]
    assert [round((one.closes_at - time.time()) / DAY) for one in found[3:]] == [20, 30]
    with pytest.raises(errors.AlreadyExistsException):
        await operator.create_account(name="stranger", account=NEW)
    statements = json.loads((await operator.get_guardrail()).policy)["Statement"]
    assert [one["Action"] for one in statements] == ["kms:Sign", "iam:PassRole"]
    [statement] = json.loads((await operator.get_key_policy(key_id=key)).policy)["Statement"]
    assert key.split(":")[4] in json.dumps(statement)
