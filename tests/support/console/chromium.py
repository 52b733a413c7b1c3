"""Drives the console in Chromium, and checks pages with axe-core."""

import os
from pathlib import Path

from playwright.sync_api import Browser, Page

from keycluster import Credentials
from tests.support.programs import INSTALLED

AXE = INSTALLED.parent / "node_modules" / "axe-core" / "axe.min.js"
WIDE, NARROW = {"width": 1280, "height": 800}, {"width": 400, "height": 800}
LAPTOP, PHONE = {"width": 1360, "height": 900}, {"width": 360, "height": 800}
WAIT_MS_MAX = 60_000
ARGUMENTS = [
    "--disable-background-networking",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
]


OUT_OF_VIEW = """() => [...document.querySelectorAll("main :is(a, button, .badge, td, h2, h3, dd, label)")]
    .filter((each) => {
        const box = each.getBoundingClientRect();
        const frame = (each.closest(".table, .card") ?? document.body).getBoundingClientRect();
        return each.checkVisibility() && box.width > 1 && box.right > Math.min(frame.right, innerWidth) + 1;
    })
    .map((each) => each.innerText.slice(0, 40))"""


class Tab:
    """A browser profile with one tab. `page` is Playwright's."""

    def __init__(self, browser: Browser, url: str) -> None:
        self.context = browser.new_context(base_url=url, viewport=WIDE, ignore_https_errors=True)
        self.context.set_default_timeout(WAIT_MS_MAX)
        self.page: Page = self.context.new_page()
        self.problems: list[str] = []
        """Script errors, dialogs and violations of the Content-Security-Policy."""
        self.page.on("pageerror", lambda error: self.problems.append(str(error)))
        self.page.on("dialog", lambda dialog: (self.problems.append(f"dialog: {dialog.message}"), dialog.dismiss()))
        self.page.on("console", lambda line: "Content Security Policy" in line.text and self.problems.append(line.text))

    def log_in(self, credentials: Credentials) -> Page:
        self.page.goto("/login")
        self.page.get_by_label("Access key ID").fill(credentials.access_key_id)
        self.page.get_by_label("Secret access key").fill(credentials.secret_access_key)
        self.page.get_by_role("button", name="Log in", exact=True).click()
        self.page.get_by_role("button", name="Log out").wait_for()
        return self.page

    def check(self, name: str = "") -> None:
        """Asserts that the current page is accessible in light and dark, and fits a width of 400 px.

        If KEYCLUSTER_SCREENSHOTS names a directory, NAME-light.png, NAME-dark.png and NAME-narrow.png go there.
        """
        page = self.page
        page.wait_for_load_state()
        page.locator("[data-load][aria-busy]").first.wait_for(state="detached")
        page.evaluate(AXE.read_text())  # A script tag would violate the Content-Security-Policy.
        for scheme in ("dark", "light"):
            page.emulate_media(color_scheme=scheme)
            self._screenshot(name, scheme)
            found = page.evaluate("axe.run({resultTypes: ['violations']})")["violations"]
            serious = [
                (each["id"], node["html"][:200], node["failureSummary"])
                for each in found
                if each["impact"] in ("serious", "critical")
                for node in each["nodes"][:3]
            ]
            assert not serious, f"{page.url} ({scheme}): {serious}"
        page.set_viewport_size(NARROW)
        self._screenshot(name, "narrow")
        width = page.evaluate("document.documentElement.scrollWidth")
        page.set_viewport_size(WIDE)
        assert width <= NARROW["width"], f"{page.url} is {width} px wide"
        assert not self.problems

    def check_first_screen(self, name: str, table: str) -> None:
        """Asserts that a laptop shows all columns of this table, and its first row, without scrolling."""
        self.page.set_viewport_size(LAPTOP)
        group = self.page.get_by_role("group", name=table, exact=True)
        row = group.locator("tbody tr").first.bounding_box()
        self._screenshot(name, "laptop")
        assert group.evaluate("element => element.scrollWidth - element.clientWidth") == 0
        assert row["y"] + row["height"] <= LAPTOP["height"]
        self.page.set_viewport_size(WIDE)

    def out_of_view(self, name: str) -> list[str]:
        """Returns the actions and results that a laptop or a phone shows only after scrolling sideways."""
        self.page.locator("[data-load][aria-busy]").first.wait_for(state="detached")
        found = []
        for variant, size in (("laptop", LAPTOP), ("phone", PHONE)):
            self.page.set_viewport_size(size)
            self._screenshot(name, variant)
            found += [f"{name} on a {variant}: {text!r}" for text in self.page.evaluate(OUT_OF_VIEW)[:3]]
        self.page.set_viewport_size(WIDE)
        return found

    def _screenshot(self, name: str, variant: str) -> None:
        if name and (directory := os.environ.get("KEYCLUSTER_SCREENSHOTS")):
            self.page.screenshot(path=Path(directory, f"{name}-{variant}.png"), full_page=True, caret="initial")
