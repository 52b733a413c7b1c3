"""The check of a node's next start, and the changelog's command, find the spellings that release 0.8.0 removed."""

import re
import shlex
import subprocess
from pathlib import Path

import pytest

from keycluster.node.kms.startup import systemd
from keycluster.node.kms.startup.checks import CHECKS
from keycluster.node.kms.startup.findings import NextStart
from keycluster.node.kms.startup.units import check_commands
from tests.support.paths import TESTS

ROOT = TESTS.parent
REMOVED = {
    "node --config /etc/keycluster/node.toml": "node run",
    "--json node --log-level debug \\\n  --config=/etc/keycluster/node.toml": "node run",
    "backup --endpoints /etc/keycluster-backup/backup.json --to ${PLACE} --keep ${KEEP}": "backup create",
    '--dir "/srv/region" backup --to=/backups': "backup create",
    "hsm node --config /etc/keycluster/hsm-a.toml": "hsm run",
    "kubernetes-init --settings settings.json": "kubernetes init-pod",
    "kubernetes-kms --key=alias/kubernetes": "kubernetes run-plugin",
}


@pytest.fixture
def units(tmp_path, monkeypatch):
    monkeypatch.setattr(systemd, "UNITS", tmp_path)
    monkeypatch.setattr(systemd, "_LASTING", (tmp_path,))
    return tmp_path


def findings(service="keycluster.service"):
    assert check_commands in CHECKS
    return list(check_commands(NextStart(config=None, config_file=Path(), variables=None, service=service)))


def found_by_changelog(*directories):
    command = re.search(r"^grep -RlsPz '.*'", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)[0]
    run = subprocess.run([*shlex.split(command), *directories], check=False, capture_output=True, text=True)
    assert run.returncode in (0, 1), run.stderr
    return sorted(Path(line).name for line in run.stdout.splitlines())


@pytest.mark.parametrize(("line", "replacement"), REMOVED.items())
def test_a_unit_with_a_removed_command_is_reported(units, line, replacement):
    (units / "mine.service").write_text(f"[Service]\nExecStart=/opt/keycluster/bin/keycluster {line}\n")
    [own], [other] = findings("mine.service"), findings()
    assert (own.kind, other.kind) == ("error", "warning")
    assert re.fullmatch(rf"mine\.service can't start, .*: write `keycluster {replacement}.*`", own.text)
    assert found_by_changelog(units) == ["mine.service"]


@pytest.mark.parametrize("line", ["node --json run --config f", "backup --json create --to /backups"])
def test_a_flag_before_the_verb_is_no_removed_command(units, line):
    (units / "keycluster.service").write_text(f"[Service]\nExecStart=/usr/bin/keycluster {line}\n")
    assert findings() == []


def test_a_drop_in_decides_the_command(units):
    (units / "keycluster.service").write_text("[Service]\nExecStart=/usr/bin/keycluster node --config f\n")
    (drop_ins := units / "keycluster.service.d").mkdir()
    (drop_ins / "a.conf").write_text("[Service]\nExecStart=\nExecStart=/usr/bin/keycluster node run --config f\n")
    assert findings() == []
    (drop_ins / "b.conf").write_text("[Service]\nExecStart=\nExecStart=/usr/bin/keycluster node --config f\n")
    assert [finding.kind for finding in findings()] == ["error"]


def test_the_changelog_finds_the_lists_of_a_manifest(tmp_path):
    manifests = {
        "backup.yaml": "args:\n  - backup\n  - --endpoints=e.json\n  - --to=/backups\n",
        "compose.json": '["hsm", "node", "--config", "f"]',
        "init.yaml": "args: [kubernetes-init, --settings, f]\n",
        "node.yaml": "args: [node, --config, f]\n",
        "plugin.yaml": "args:\n  - kubernetes-kms\n  - --key=k\n",
    }
    for name, text in manifests.items():
        (tmp_path / name).write_text(text)
    assert found_by_changelog(tmp_path) == list(manifests)


def test_our_units_and_manifests_have_no_removed_command(units):
    for template in (ROOT / "keycluster/templates").glob("*.service"):
        template.copy_into(units)
    (units / "masked.service").symlink_to("/dev/null")
    (units / "unreadable.service").mkdir()
    assert findings() == []
    assert found_by_changelog(units, ROOT / "deploy") == []
