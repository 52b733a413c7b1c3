"""docs/keys/python.md runs as printed, on a real region."""

import json

from keycluster.cli.main import main
from tests.support.examples.pages import beside_region, run_page
from tests.support.region.dev_region import dev_region


def test_the_python_guide_runs_from_top_to_bottom(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    trust = {"Effect": "Allow", "Action": "sts:AssumeRole", "Principal": {"AWS": "arn:aws:iam::123456789012:user/shop"}}
    (tmp_path / "trust.json").write_text(json.dumps({"Version": "2012-10-17", "Statement": trust}))
    with dev_region(tmp_path / "region", "--nodes", "1") as region:
        monkeypatch.setenv("KEYCLUSTER_ENDPOINTS", str(region.endpoints_file))
        for line in (
            "user create shop",
            "access-key create --user shop --save shop.json",
            "role create reports --trust-policy trust.json",
        ):
            assert main(["iam", *line.split()]) == 0
        printed = run_page("docs/keys/python.md", beside_region(region.endpoints_file, tmp_path))
    assert "b'database password'\ndisabled everywhere\n" in printed
    assert "EncryptResponse\nValidationException\nEncryptResponse\n" in printed
    assert printed.endswith(":assumed-role/reports/nightly\n")
