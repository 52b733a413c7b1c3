"""docs/reference/checks.md is current, and has every check and alert."""

import re

from keycluster.health.catalogue import CHECKS
from tests.support.shipped_monitoring import ROOT, RULES
from tools.checks_page import write_checks_page


def test_page_is_current() -> None:
    assert (ROOT / "docs/reference/checks.md").read_text() == write_checks_page(), "run `make api`"


def test_page_has_each_check_with_its_alerts_and_no_other_alert() -> None:
    page = write_checks_page()
    sections = dict(re.findall(r"^### `(.+)`\n((?:(?!#).*\n)*)", page, re.MULTILINE))
    assert list(sections) == [check.name for check in CHECKS]
    for check in CHECKS:
        assert check.question in sections[check.name]
        assert all(f"The topic `{topic}`" in sections[check.name] for topic in check.topics)
        assert set(re.findall(r"`Keycluster(\w+)`", sections[check.name])) == set(check.alerts)
    assert set(re.findall(r"`(Keycluster[A-Z]\w+)`", page)) == {rule["alert"] for rule in RULES}
    assert "{{" not in page
