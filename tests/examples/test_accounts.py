"""docs/operate/accounts.md runs as printed, and examples/onboard_accounts.py needs one approval for 1,000 accounts."""

import json
import re
import subprocess
import sys
from contextlib import ExitStack, closing

import pytest

from keycluster import Credentials, SyncKeyClient, errors
from keycluster.cluster.wire.custody import OfficerSignature, QuorumOfficer
from tests.support.examples.pages import ROOT, beside_region, run_commands
from tests.support.fake_time import FakeTime
from tests.support.officers import quorum_of, signatures
from tests.support.region.dev_region import dev_region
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
        run_commands(PAGE, BLOCKS[:-1], folder)
        clock.jump_to(31)
        with SyncKeyClient.from_endpoints(region.endpoints_file) as operator:
            wait_for(lambda: operator.describe_time().due)
            account = operator.describe_account(account="acme").account
            due = region.operate("region", "confirm-time", "--dry-run").stdout
            assert f"account {account}, with all of its keys: due" in due
            operator.confirm_time()
            wait_for(lambda: operator.describe_account(account="acme").state == "Closed")
        run_commands(PAGE, [BLOCKS[0], BLOCKS[-1]], folder)


def test_the_guides_guardrail_denies_only_what_it_claims(tmp_path):
    """Each denied call succeeds without the guardrail."""
    guardrail = re.search(r"<<'END'\n(.*?)END\n", PAGE, re.DOTALL)[1]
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


def approved(client, call):
    """Makes a call that must need approval, and repeats it with two officers' signatures."""
    with pytest.raises(errors.ApprovalRequiredException) as required:
        call()
    request_id = required.value.approval_request_id
    signed = signatures(client.get_approval_request(approval_request_id=request_id).request, "ab")
    approvals = [OfficerSignature(public_key=key, signature=one) for key, one in signed]
    client.submit_approvals(approval_request_id=request_id, signatures=approvals)
    return call()


def test_a_script_opens_a_thousand_accounts_with_one_approval_and_is_repeatable(tmp_path):
    names = [f"customer-{number}" for number in range(1_000)]
    (tmp_path / "names.txt").write_text("\r\n".join(["# new from sales", "", f'"{names[0]}",', *names[1:]]), "utf-16")
    trust = {"Effect": "Allow", "Principal": {"AWS": "111122223333"}, "Action": "sts:AssumeRole"}
    (tmp_path / "trust.json").write_text(json.dumps({"Version": "2012-10-17", "Statement": [trust]}))
    script = [sys.executable, ROOT / "examples/onboard_accounts.py", "onboarding.json", "names.txt", "trust.json"]
    with (
        dev_region(tmp_path / "region", "--nodes", "1") as region,
        SyncKeyClient.from_endpoints(region.endpoints_file) as operator,
    ):
        # A new region counts usage only after a moment, which would look like a change between the runs.
        operator.iam.create_user(user_name="counted")
        wait_for(lambda: operator.describe_account(account="123456789012").bytes_used)
        officers = [QuorumOfficer(name=one.name, public_key=one.public_key) for one in quorum_of().officers]
        approved(operator, lambda: operator.set_quorum(threshold=2, officers=officers))
        key = approved(
            operator,
            lambda: operator.create_scoped_access_key(account="123456789012", scope="accounts", accounts_max=1_000),
        )
        secret = {"access_key_id": key.access_key_id, "secret_access_key": key.secret_access_key}
        (tmp_path / "onboarding.json").write_text(json.dumps(region.read() | secret))

        def run():
            done = subprocess.run(script, cwd=tmp_path, capture_output=True, text=True, timeout=100, check=False)
            assert done.returncode == 0, done.stderr[:1_000]
            pages = operator.paginate(operator.list_accounts, creator=key.access_key_id, limit=1_000)
            return done.stdout, [account for page in pages for account in page.accounts]

        (first, accounts), (second, accounts_after) = run(), run()
    assert sorted(account.name for account in accounts) == sorted(names)
    assert first.count(" created\n") == len(names)
    assert (second, accounts_after) == (
        first.replace(" created\n", f" exists, created by {key.access_key_id}\n"),
        accounts,
    )
