"""Login in a real browser."""

from playwright.sync_api import expect


def test_a_user_logs_in_with_an_access_key(site, tab):
    tab.page.goto("/")
    tab.check("login")
    page = tab.log_in(site.new_account().user("alice"))
    expect(page.get_by_role("banner")).to_contain_text("user/alice")
    tab.check("overview-user")
