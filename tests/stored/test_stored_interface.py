"""The previous release's documented commands, flags and imports still work, and so do installed units."""

import json
import pkgutil
from pathlib import Path

import pytest

from keycluster.cli.tree import build_parser
from keycluster.node.main import SERVERS, parse_server_command
from tests.stored.record_interface import parsed
from tests.support.cli.arguments import find_command

RELEASED = json.loads(Path(__file__).with_name("interface.json").read_text())
INSTALLED = {
    # The systemd units of 0.8.0.
    "node run --config /etc/keycluster/node.toml": "node run",
    "hsm run --config /etc/keycluster-hsm/hsm.toml": "hsm run",
    "backup create --endpoints /etc/keycluster-backup/backup.json --to s3://backups --keep 14": "backup create",
    "console --endpoints /etc/keycluster-console/endpoints.json": "console",
    # Its Helm chart.
    "kubernetes init-pod --settings /run/keycluster-config/settings.json --pod p --host h": "kubernetes init-pod",
    "seal change --config /run/keycluster/node.toml --sync": "seal change",
    "node run --config /run/keycluster/node.toml": "node run",
    "backup create --endpoints=/run/keycluster-backup/endpoints.json --to=/var/lib/keycluster-backup --keep=14": (
        "backup create"
    ),
    "endpoints export /run/keycluster/endpoints.json --endpoints=/run/keycluster-backup/endpoints.json": (
        "endpoints export"
    ),
    "console --endpoints=/run/keycluster/endpoints.json --listen=0.0.0.0:8400 --url=https://example.net "
    "--tls-certificate=tls.crt --tls-key=tls.key --oidc-issuer=https://example.net --oidc-client-id=c "
    "--oidc-role=arn:aws:iam::123456789012:role/a": "console",
    # Its manifest of the KMS plugin, and its Compose file.
    "kubernetes run-plugin --endpoints=/etc/keycluster-kms/plugin.json --key=alias/kubernetes "
    "--socket=/var/lib/keycluster-kms/kms.sock": "kubernetes run-plugin",
    "dev --dir=/tmp/region --nodes=1 --listen=0.0.0.0 --port-base=7801 --seed-file=/seed.toml "
    "--access-key-id=AKIATESTROOTTESTROOT --secret-access-key=not-a-secret-only-for-tests": "dev",
}
"""Maps the command lines that the previous release installs on users' machines to the commands that they must run."""
NEW_DEFAULTS = {}
"""The defaults that changed on purpose. The changelog has the upgrade step of each."""


def test_every_command_and_flag_parses_to_the_same_values():
    """The values include the defaults, the exit status of a failure, and whether the command needs Linux."""
    root = build_parser()
    assert len(RELEASED["commands"]) > 200
    for shortest, defaults, changes in RELEASED["commands"]:
        for line, changed in {shortest: {}, **changes}.items():
            expected = defaults | NEW_DEFAULTS.get(shortest, {}) | changed
            values = parsed(root, line)
            assert {name: values.get(name) for name in expected} == expected, line


@pytest.mark.parametrize(("line", "command"), INSTALLED.items())
def test_an_installed_command_line_runs_its_command(line, command):
    words = line.split()
    root = build_parser(words)
    assert root.parse_args(words).run is find_command(root, command).get_default("run")
    if command in ("node run", "hsm run"):
        assert parse_server_command(words).server is SERVERS[tuple(command.split())]


@pytest.mark.parametrize("name", RELEASED["imports"])
def test_documented_import(name):
    assert pkgutil.resolve_name(name) is not None
