"""`keycluster console` as a process, and the console of `keycluster dev`."""

import json
import re
import ssl
import subprocess
import sys
import time
from contextlib import contextmanager

import httpx
import pytest

from keycluster.cli.common import console_extra
from keycluster.cli.dev.console import DevConsole
from keycluster.cli.main import main
from tests.support.console.certificate import write_certificate
from tests.support.console.site import Browser
from tests.support.region.dev_region import dev_region

pytestmark = pytest.mark.slow


@contextmanager
def console(*arguments):
    command = [sys.executable, "-m", "keycluster", "console", "--listen=127.0.0.1:0", *map(str, arguments)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process.stdout.readline().removeprefix("console: ").strip()
        finally:
            process.terminate()
            _, log = process.communicate(timeout=60)
    assert process.returncode == 0, log
    assert "Traceback" not in log


def test_it_serves_tls_from_a_file_without_credentials(site, tmp_path):
    content = site.region.read()
    del content["access_key_id"], content["secret_access_key"]
    (endpoints := tmp_path / "endpoints.json").write_text(json.dumps(content))
    certificate, key = write_certificate(tmp_path)
    trust, root = ssl.create_default_context(cafile=certificate), site.operator.root
    with (
        console("--endpoints", endpoints, "--tls-certificate", certificate, "--tls-key", key) as url,
        httpx.Client(base_url=url, verify=trust, follow_redirects=True, trust_env=False, timeout=60) as http,
    ):
        with pytest.raises(httpx.TransportError):
            http.get(url.replace("https:", "http:"))
        form = Browser(http).get("/")
        view = form.submit("Log in", access_key_id=root.access_key_id, secret_access_key=root.secret_access_key)
    assert view.path == "/"
    assert re.match(r"__Host-.*; Secure", view.response.history[0].headers["set-cookie"])
    assert "strict-transport-security" in view.response.headers


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--listen 192.0.2.1:8400", "needs TLS"),
        ("--listen 8400", "expected HOST:PORT"),
        ("--listen 127.0.0.1:0 --url http://console.test", "must begin with https://"),
        ("--listen 127.0.0.1:0 --url https://console.test/path", "without a path"),
        ("--tls-key missing", "must be given together"),
        ("--tls-certificate missing --tls-key missing", "No such file"),
        ("--oidc-issuer https://provider.test", "must be given together"),
        ("--oidc-issuer https://provider.test --oidc-client-id c --oidc-role admin", "expected arn:aws:iam::"),
        ("--region nowhere", "it lists: us-east-1"),
    ],
)
def test_a_wrong_option_is_explained(site, capsys, monkeypatch, arguments, message):
    monkeypatch.setattr("keycluster.cli.console_command.disable_core_dumps", lambda: None)
    assert main(["console", "--endpoints", str(site.region.endpoints_file), *arguments.split()]) in (1, 2)
    assert message in capsys.readouterr().err


def test_without_the_extra_both_commands_say_how_to_get_it(monkeypatch, capsys):
    monkeypatch.setattr(console_extra, "find_spec", lambda name: None)
    assert main(["console"]) == 1
    assert "pip install '.[console]'" in capsys.readouterr().err
    assert "pip install '.[console]'" in DevConsole().line


def test_devs_link_starts_the_console_and_logs_in_once(tmp_path):
    with dev_region(tmp_path / "region", "--nodes", "1", "--regions", "us-east-1,eu-west-1") as region:
        deadline = time.monotonic() + 60
        output = region.folder.with_suffix(".log")
        while not (link := re.search(r"(http://\S+)/login/link\?code=(\S+)\n", output.read_text())):
            assert time.monotonic() < deadline
            time.sleep(0.02)
        log = region.folder / "console.log"
        assert not log.exists()
        with httpx.Client(base_url=link[1], follow_redirects=True, trust_env=False, timeout=90) as http:
            browser = Browser(http)
            overview = browser.get("/login/link", code=link[2]).follow("Continue")
            assert "eu-west-1" in overview.dom.all(css_class="links")[0].text
            assert "Region eu-west-1" in overview.follow("eu-west-1").text
            assert overview.submit("Log out").path == "/login"
            assert "already used" in browser.get("/login/link", code=link[2]).text
    assert link[2] not in log.read_text()
    assert "Traceback" not in log.read_text()
