"""The pages for operators, trust anchors, rates and thefts are accessible, and fit a laptop and a phone."""

import pytest

from tests.support.console.chromium import LAPTOP
from tests.support.console.operated import add_operator, add_trust_anchor
from tests.support.waiting import wait_for

LINES = """(cells) => cells.map((cell) => {
    const range = document.createRange();
    range.selectNodeContents(cell);
    return new Set([...range.getClientRects()].map((box) => Math.round(box.top))).size;
})"""


@pytest.mark.timeout(600)
def test_the_pages_fit_both_widths(site, tab):
    client = site.operator.client
    add_operator(site, "kms-operators")
    add_trust_anchor(site.operator, "Example Root")
    client.create_account(name="a" * 63)
    client.close_account(account=client.create_account(name="closing").account)
    client.set_account_quota(account=site.operator.id, calls_per_second=500)
    key = client.create_key().key_metadata.key_id
    client.encrypt(key_id=key, plaintext=b"x")
    client.rotate_key_on_demand(key_id=key)
    wait_for(lambda: (busiest := client.node_status().busiest) and busiest.owners)
    page, hidden = tab.log_in(site.operator.root), []
    client.declare_theft()
    for name, path in {
        "operators": "/operators",
        "trust-anchors": "/identities/trust-anchors",
        "busiest": "/accounts/busiest",
        "rate-limit": "/accounts/rate-limit",
        "theft": "/theft",
        "callers": "/audit?view=callers",
        "account": f"/accounts/id/{site.operator.id}",
        "accounts": "/accounts",
    }.items():
        assert page.goto(path).ok
        tab.check(name)
        hidden += tab.out_of_view(name)
    assert not hidden
    page.set_viewport_size(LAPTOP)
    assert set(page.locator("tbody td:first-child").evaluate_all(LINES)) == {1}
