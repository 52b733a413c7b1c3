"""docs/operate/accounts.md runs as printed."""

import json
import re
import sys
from contextlib import ExitStack, closing
from functools import partial
from itertools import count

import pytest

from keycluster import Credentials, SyncKeyClient, errors
from tests.support.examples.pages import ROOT, beside_region, run_commands
from tests.support.fake_time import FakeTime
from tests.support.region.dev_region import dev_region
from tests.support.token_issuer import TokenIssuer, key_set
from tests.support.trail.barrier import wait_for_trail
from tests.support.waiting import wait_for

PAGE = (ROOT / "docs/operate/accounts.md").read_text()
BLOCKS = re.findall(r"```sh\n(.*?)```", PAGE, re.DOTALL)


@pytest.mark.timeout(400)  # Forty commands, each in its own process.
@pytest.mark.cold_start  # The node needs libfaketime.
def test_the_guide_leads_from_onboarding_to_the_evidence_of_erasure(tmp_path, monkeypatch):
    with (
        closing(FakeTime(tmp_path, monkeypatch)) as clock,
        dev_region(tmp_path / "region", "--nodes", "1") as region,
    ):
        monkeypatch.delenv("LD_PRELOAD")
        folder = beside_region(region.endpoints_file, tmp_path)
        (folder / "my-region/objects").symlink_to(tmp_path / "region/objects")
        (folder / "examples").symlink_to(ROOT / "examples")
        (folder / "login-keys.json").write_bytes(key_set(TokenIssuer("ES256")))
        (folder / "python").write_text(f'#!/bin/sh\nexec "{sys.executable}" "$@"\n')
        (folder / "python").chmod(0o700)
        run_commands(PAGE, BLOCKS[:-1], folder)
        wait_for_trail(region.endpoints_file)  # After the jump, these records would be a month late.
        clock.jump_to(31)
        with SyncKeyClient.from_endpoints(region.endpoints_file) as operator:
            wait_for(lambda: operator.describe_time().due)
            account = operator.describe_account(account="acme").account
            due = region.operate("region", "confirm-time", "--dry-run").stdout
            assert f"account {account}, with all of its keys: due" in due
            operator.confirm_time()
            wait_for(lambda: operator.describe_account(account="acme").state == "Closed")
        trials = (str(tmp_path / f"trial-{number}") for number in count())
        export = partial(region.operate, "account", "export", "--trail", str(folder / "my-region"), "--", "acme")
        wait_for(lambda: export(next(trials)).returncode == 0)  # Until a digest names the files from before the jump.
        run_commands(PAGE, [BLOCKS[0], BLOCKS[-1]], folder)


def test_the_guides_guardrail_denies_only_what_it_claims(tmp_path):
    """Each denied call succeeds without the guardrail."""
    guardrail = re.search(r"guardrail.json <<'END'\n(.*?)END\n", PAGE, re.DOTALL)[1]
    with dev_region(tmp_path / "region", "--nodes", "1") as region, ExitStack() as stack:
        operator = stack.enter_context(SyncKeyClient.from_endpoints(region.endpoints_file))

        def root_of(name, account=None):
            return client_with(operator.create_account(name=name, account=account))

        def client_with(made):
            key = Credentials(made.access_key_id, made.secret_access_key)
            return stack.enter_context(SyncKeyClient.from_endpoints(region.endpoints_file, credentials=key))

        third_id = "444455556666"
        owner, platform, third = root_of("acme"), root_of("platform", "111122223333"), root_of("third", third_id)
        operator.set_guardrail(policy=guardrail)
        public = {"Effect": "Allow", "Principal": "*", "Action": "kms:*", "Resource": "*"}
        key = owner.create_key(policy=json.dumps({"Version": "2012-10-17", "Statement": [public]})).key_metadata.arn
        owner.create_alias(alias_name="alias/data", target_key_id=key)
        assert owner.list_keys().keys
        for client in (owner, platform):
            blob = client.encrypt(key_id=key, plaintext=b"x").ciphertext_blob
            assert client.decrypt(ciphertext_blob=blob).plaintext == b"x"
        for days in (30, None):
            owner.schedule_key_deletion(key_id=key, pending_window_in_days=days)
            owner.cancel_key_deletion(key_id=key)
        owner.enable_key(key_id=key)
        trust = {"Effect": "Allow", "Principal": {"AWS": third_id}, "Action": "sts:AssumeRole"}
        document = json.dumps({"Version": "2012-10-17", "Statement": [trust]})
        role = owner.iam.create_role(role_name="shared", assume_role_policy_document=document).role.arn
        third.iam.create_user(user_name="ann")
        third.iam.attach_user_policy(user_name="ann", policy_arn="arn:aws:iam::aws:policy/AdministratorAccess")
        ann = client_with(third.iam.create_access_key(user_name="ann").access_key)
        denied = [
            lambda: ann.sts.assume_role(role_arn=role, role_session_name="ann"),
            lambda: third.encrypt(key_id=key, plaintext=b"x"),
            lambda: third.encrypt(key_id=key.partition(":key/")[0] + ":alias/data", plaintext=b"x"),
            lambda: third.decrypt(ciphertext_blob=blob),
            lambda: third.describe_key(key_id=key),
            lambda: owner.schedule_key_deletion(key_id=key, pending_window_in_days=29),
        ]
        for call in denied:
            with pytest.raises((errors.AccessDeniedException, errors.InvalidCiphertextException)):
                call()
        operator.set_guardrail(policy="")
        for call in denied:
            call()


def test_an_operator_audits_others_while_their_own_account_is_suspended(tmp_path):
    with dev_region(tmp_path / "region", "--nodes", "1") as region:
        assert region.operate("account", "create", "acme", "--save", str(tmp_path / "acme.json")).returncode == 0
        assert region.operate("account", "suspend", "123456789012").returncode == 0
        searched = region.operate("audit", "query", "--account", "acme")
        assert searched.returncode == 0, searched.stderr
