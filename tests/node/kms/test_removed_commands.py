"""The changelog's command finds the spellings that release 0.8.0 removed."""

import re
import shlex
import subprocess
from pathlib import Path

import pytest

from tests.support.paths import TESTS

ROOT = TESTS.parent
REMOVED = (
    "node --config /etc/keycluster/node.toml",
    "--json node --log-level debug \\\n  --config=/etc/keycluster/node.toml",
    "backup --endpoints /etc/keycluster-backup/backup.json --to ${PLACE} --keep ${KEEP}",
    '--dir "/srv/region" backup --to=/backups',
    "hsm node --config /etc/keycluster/hsm-a.toml",
    "kubernetes-init --settings settings.json",
    "kubernetes-kms --key=alias/kubernetes",
)


def found_by_changelog(*directories):
    command = re.search(r"^grep -RlsPz '.*'", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)[0]
    run = subprocess.run([*shlex.split(command), *directories], check=False, capture_output=True, text=True)
    assert run.returncode in (0, 1), run.stderr
    return sorted(Path(line).name for line in run.stdout.splitlines())


@pytest.mark.parametrize("line", REMOVED)
def test_the_changelog_finds_a_unit_with_a_removed_command(tmp_path, line):
    (tmp_path / "mine.service").write_text(f"[Service]\nExecStart=/opt/keycluster/bin/keycluster {line}\n")
    assert found_by_changelog(tmp_path) == ["mine.service"]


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


def test_our_units_and_manifests_have_no_removed_command():
    assert found_by_changelog(*(ROOT / "keycluster/templates").glob("*.service"), ROOT / "deploy") == []
