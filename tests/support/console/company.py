"""An account with several users, access keys and role sessions, whose calls are in the audit trail."""

import pytest

from keycluster import Credentials, errors
from tests.support.identity_machine import trust_policy
from tests.support.policy_region import allow, policy
from tests.support.region.delivered_events import settle

USE = allow(["kms:Encrypt", "sts:AssumeRole"])


def session_of(site, credentials, role, name):
    made = site.client(credentials).sts.assume_role(role_arn=role, role_session_name=name).credentials
    return Credentials(made.access_key_id, made.secret_access_key)


def company_of(site):
    """Two access keys of one user, and another user, call by themselves and through one role, with two keys."""
    account = site.new_account()
    iam, keys = account.client.iam, [account.client.create_key().key_metadata.key_id for _ in range(2)]
    account.client.create_alias(alias_name="alias/orders", target_key_id=keys[0])
    role = iam.create_role(role_name="app", assume_role_policy_document=trust_policy({"AWS": account.id})).role.arn
    iam.put_role_policy(role_name="app", policy_name="p", policy_document=policy(USE))
    leaked, bob = account.user("alice", USE), account.user("bob", USE)
    second = iam.create_access_key(user_name="alice").access_key
    callers = [leaked, Credentials(second.access_key_id, second.secret_access_key), bob]
    callers += [session_of(site, each, role, "same-name") for each in tuple(callers)]
    blob = account.client.encrypt(key_id=keys[0], plaintext=b"x").ciphertext_blob
    account.client.re_encrypt(ciphertext_blob=blob, destination_key_id=keys[1])  # Names both keys, and counts for one.
    for number, credentials in enumerate(callers):
        client = site.client(credentials)
        for call in range(2 * number + 1):
            client.encrypt(key_id=keys[call % 2], plaintext=b"x")
        with pytest.raises(errors.AccessDeniedException):
            client.disable_key(key_id=keys[0])
    settle(site.operator.client, account.client)
    return account, keys, leaked
