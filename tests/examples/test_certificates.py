"""docs/access/certificates.md runs as printed, on a real region. tests/integrations/ has AWS's signing helper."""

import json
from pathlib import Path

from tests.support.certificate_authority import new_ca
from tests.support.examples.pages import run_page
from tests.support.region.cli_shell import CommandLine
from tests.support.region.dev_region import dev_region
from tests.support.trail.barrier import wait_for_trail


def test_certificates_runs_from_top_to_bottom(tmp_path, capfd, monkeypatch):
    root, successor = new_ca(), new_ca("CN=Next Root")
    machine, stranger = root.issue(), new_ca("CN=Elsewhere").issue()
    files = {"ca.pem": root.pem, "new-ca.pem": successor.pem, "db1.pem": machine.pem, "db1.key": machine.key_pem}
    for name, text in (files | {"ca.crl": root.crl(root.issue("CN=db2,O=Example")).decode()}).items():
        (tmp_path / name).write_text(text)
    with dev_region(tmp_path / "region", "--nodes", "1") as region:
        cli = CommandLine(region, tmp_path, capfd, monkeypatch)
        assert ":assumed-role/db/" in run_page("docs/access/certificates.md", tmp_path).splitlines()[-1]
        Path("db1.pem").write_text(stranger.pem)
        Path("db1.key").write_text(stranger.key_pem)
        assert "audit trail has the cause" in cli.fails("iam whoami --endpoints db1.json")
        search = "audit query --operation CreateSession --refused --since 1h --json"
        wait_for_trail(region.endpoints_file)
        record = json.loads(cli.ok(search).splitlines()[0])
        assert record["userIdentity"]["type"] == "CertificateUser"
        assert "its issuer CN=Elsewhere" in record["errorMessage"]
