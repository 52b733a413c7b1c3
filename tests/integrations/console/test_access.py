"""The access matrix and the policy editor in Chromium."""

import json

from playwright.sync_api import expect

from tests.support.identity_machine import trust_policy
from tests.support.policy_region import allow, deny, policy


def test_matrix_preview_and_save(site, tab):
    account = site.new_account()
    arn = f"arn:aws:iam::{account.id}"
    account.user("checkout", allow(["kms:Encrypt", "kms:GenerateDataKey", "kms:DescribeKey"]))
    account.user("key-admin", allow("kms:*"))
    account.user("support")
    account.user("intern")
    root = allow("kms:*", account.id, Sid="Delegate to IAM")
    office = {"IpAddress": {"aws:SourceIp": "10.0.0.0/8"}}
    statements = (
        root,
        deny(["kms:Decrypt", "kms:Encrypt", "kms:GenerateDataKey*"], f"{arn}:user/key-admin", Sid="Admins see no data"),
        allow("kms:Decrypt", f"{arn}:user/support", Sid="Support", Condition=office),
        allow(["kms:Encrypt", "kms:DescribeKey"], "210987654321", Sid="Partner"),
    )
    key = account.client.create_key(policy=policy(*statements)).key_metadata.key_id
    account.client.create_grant(key_id=key, grantee_principal=f"{arn}:user/checkout", operations=["Decrypt"])
    account.user("ci-deploy")
    iam, ci = account.client.iam, f"{arn}:user/ci-deploy"
    iam.create_role(role_name="build", assume_role_policy_document=trust_policy({"AWS": [ci, "333333333333"]}))
    iam.create_role(role_name="settlement", assume_role_policy_document=trust_policy({"AWS": f"{arn}:role/build"}))
    iam.put_role_policy(role_name="settlement", policy_name="settle", policy_document=policy(allow("kms:Decrypt")))
    page = tab.log_in(account.root)
    page.goto(f"{site.url}/keys/{key}/access")
    expect(page.get_by_role("group", name="Access matrix")).to_contain_text("user/support")
    expect(page.get_by_role("row", name="333333333333").first.get_by_role("link", name="Role")).to_be_visible()
    expect(page.get_by_role("group", name="May be able to give themselves access")).to_contain_text("user/key-admin")
    tab.check("access-matrix")
    tab.check_first_screen("access-matrix", "Access matrix")
    page.get_by_role("link", name="Deny", exact=True).first.click()
    expect(page.locator("#statement-2")).to_be_in_viewport()
    text = json.dumps(json.loads(policy(root, statements[3], allow("kms:GenerateDataKey", "*"))), indent=2)
    page.get_by_label("New policy").fill(text.replace("Allow", "allow"))
    page.get_by_role("button", name="Preview changes").click()
    expect(page.get_by_role("alert")).to_contain_text("Line 5, column 7")
    tab.check("policy-error")
    page.get_by_label("New policy").fill(text)
    page.get_by_role("button", name="Preview changes").click()
    expect(page.get_by_role("group", name="Changes")).to_contain_text("Loses")
    expect(page.get_by_text("Public access: every account would be able to call GenerateDataKey.")).to_be_visible()
    tab.check("policy-preview")
    page.get_by_role("button", name="Save policy").click()
    expect(page.get_by_text("The key policy is saved.")).to_be_visible()
