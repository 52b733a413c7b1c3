"""The access review in Chromium, as a user who has only SecurityAudit."""

import csv

from playwright.sync_api import expect

from tests.support.identity_machine import trust_policy
from tests.support.policy_region import allow, policy

HOSTILE = '=HYPERLINK("x");@a <img src=x onerror=alert(1)>'


def test_run_read_and_export(site, tab):
    account = site.new_account()
    client, auditor = account.client, account.user("auditor")
    client.iam.attach_user_policy(user_name="auditor", policy_arn="arn:aws:iam::aws:policy/SecurityAudit")
    root = allow("kms:*", account.id)
    keys = {
        "cards": client.create_key(),
        "website": client.create_key(policy=policy(root, allow("kms:Decrypt", "*"))),
        "payroll": client.create_key(
            policy=policy(
                allow(
                    "kms:*",
                    f"arn:aws:iam::{account.id}:root",
                    Condition={"StringEquals": {"aws:PrincipalType": "Account"}},
                )
            )
        ),
    }
    for name, key in keys.items():
        client.create_alias(alias_name=f"alias/{name}", target_key_id=key.key_metadata.key_id)
    trust = trust_policy({"AWS": "210987654321"}, **{"sts:ExternalId": HOSTILE})
    client.iam.create_role(role_name="settlement", assume_role_policy_document=trust)
    client.iam.put_role_policy(role_name="settlement", policy_name="own", policy_document=policy(allow("kms:Decrypt")))
    page = tab.log_in(auditor)
    page.get_by_role("link", name="Access review").click()
    tab.check("review-start")
    page.get_by_role("link", name="Run a review").click()
    expect(page.get_by_role("group", name="Public keys")).to_contain_text("alias/website")
    expect(page.get_by_text("Not checked: 1 of 3 keys")).to_be_visible()
    tab.check("review-findings")
    page.get_by_role("link", name="Roles that trust outsiders").click()
    expect(page.get_by_role("group", name="Roles that trust outsiders")).to_contain_text("<img src=x")
    with page.expect_download() as download:
        page.get_by_role("link", name="Export CSV").click()
    rows = list(csv.reader(download.value.path().read_text().splitlines()))
    assert {"not-checked", "public-key", "shared-key", "unreviewed-key", "can-use-through-role"} <= {r[0] for r in rows}
    assert not [part for row in rows for cell in row for part in cell.split(";") if part.startswith(("=", "@"))]
    page.get_by_role("link", name="Principals and their keys").click()
    tab.check("review-principals")
    page.get_by_role("link", name="210987654321").click()
    expect(page.get_by_role("link", name="alias/cards")).to_be_visible()
    tab.check("review-principal")
