"""The access matrix and the policy editor, and their CLI commands."""

import json
import subprocess
import sys

import pytest

from tests.support.policy_region import allow, policy
from tests.support.region.delivered_events import delivered

pytestmark = pytest.mark.slow


@pytest.fixture
def scene(site):
    account = site.new_account()
    alice = account.user("alice")
    root, user = allow("kms:*", account.id), allow("kms:Encrypt", f"arn:aws:iam::{account.id}:user/alice", Sid="<b>")
    key = account.client.create_key(policy=policy(root, user)).key_metadata.key_id
    return account, alice, key, root


def test_a_cell_links_to_its_statement(site, scene):
    account, _, key, _ = scene
    browser = site.log_in(account.root)
    view = browser.fragment(f"/keys/{key}/access")
    assert view.rows("Access matrix")[1][1:3] == ["Yes", "No"]
    assert "statement 2 (<b>)" in view.text
    assert any(link.attributes["href"].endswith(f"/keys/{key}/policy#statement-2") for link in view.dom.all("a"))
    assert browser.get(f"/keys/{key}/policy").dom.all("span", id="statement-2")


def test_a_user_without_the_permission_sees_no_principals(site, scene):
    _, alice, key, _ = scene
    view = site.log_in(alice).fragment(f"/keys/{key}/access")
    assert "keycluster:GetKeyAccess" in view.text
    assert not view.rows()


def test_the_editor_saves_only_a_previewed_text_over_an_unchanged_policy(site, scene):
    account, _, key, root = scene
    view = site.log_in(account.root).get(f"/keys/{key}/policy").submit("Preview changes", policy='{\n"Statement": x}')
    assert "Line 2, column 14" in view.text
    view = view.submit("Preview changes", policy=policy(root))
    assert view.rows("Changes")[0][1:3] == ["Loses", "Encrypt"]
    other = policy(root | {"Sid": "Other"})
    assert "nothing is saved yet" in view.submit("Save policy", policy=other).text
    assert "alice" in account.client.get_key_policy(key_id=key).policy
    account.client.put_key_policy(key_id=key, policy=other)
    view = view.submit("Save policy")
    assert "has changed since you opened it" in view.text
    assert account.client.get_key_policy(key_id=key).policy == other
    assert "is saved" in view.submit("Save policy").text
    assert json.loads(account.client.get_key_policy(key_id=key).policy)["Statement"] == [root]


def test_the_cli_previews_changes_and_recent_calls(site, scene, tmp_path):
    account, alice, key, root = scene
    previewer = account.user("previewer", allow(["keycluster:PreviewKeyPolicy", "kms:GetKeyPolicy", "kms:ListGrants"]))

    def run(credentials, *arguments):
        endpoints = site.region.read() | {
            "access_key_id": credentials.access_key_id,
            "secret_access_key": credentials.secret_access_key,
        }
        file = site.region.endpoints_file.with_name(f"{account.id}.json")
        file.write_text(json.dumps(endpoints))
        file.chmod(0o600)
        command = [sys.executable, "-m", "keycluster", "key", *arguments, "--endpoints", str(file)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120, cwd=tmp_path, check=False)
        print(done.stdout, done.stderr)
        return done.stdout + done.stderr

    for team in ("red", "blue", "blue"):
        site.client(alice).encrypt(key_id=key, plaintext=b"x", encryption_context={"team": team})
    delivered(site.operator.client, account.client, 3, key=key, operation="Encrypt")
    red = {"StringEquals": {"kms:EncryptionContext:team": "red"}}
    text = policy(root, allow("kms:Encrypt", f"arn:aws:iam::{account.id}:user/alice", Condition=red))
    (tmp_path / "new.json").write_text(text)
    (tmp_path / "bad.json").write_text(json.dumps(json.loads(text), indent=2).replace("Allow", "allow"))
    shown = run(account.root, "put-policy", key, "new.json", "--preview")
    assert 'if kms:EncryptionContext:team StringEquals "red"' in shown
    assert "might be denied: 3 x kms:Encrypt" in shown
    assert "that one would be" in shown
    shown = run(previewer, "put-policy", key, "new.json", "--preview")
    assert all(part in shown for part in ("loses", "locks you out", "recent calls were not checked"))
    assert "line 5, column 7" in run(account.root, "put-policy", key, "bad.json")
    assert 'by key policy, statement 2 "<b>"' in run(account.root, "access", key, "--action", "Encrypt")
    view = site.log_in(account.root).get(f"/keys/{key}/policy").submit("Preview changes", policy=text)
    assert view.rows("Affected calls")[0][:3] == ["user/alice", "Encrypt", "3"]
