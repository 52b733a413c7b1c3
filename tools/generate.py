"""Generates code and docs from the API descriptions, the catalogues, the settings and the command-line parser.

Run it as `python -m tools.generate`. To add an operation, add its row to the catalogue. Nothing imported here depends
on the generated modules, so the operation's types don't have to exist yet.
"""

import subprocess
import sys
from pathlib import Path
from typing import Final

from keycluster.cluster.schema.operation import Service
from keycluster.cluster.schema.operations import OPERATIONS
from tools.api import TITLES, api_file, read_api
from tools.checks_page import write_checks_page
from tools.cli_reference import write_cli_reference
from tools.client_methods import write_client_methods, write_roles_anywhere_methods, write_service_methods
from tools.client_reference import HANDWRITTEN, write_client_reference
from tools.docs_page import write_docs_page
from tools.metrics_table import write_metrics_page
from tools.settings_page import write_settings_page
from tools.sync_methods import write_sync_methods
from tools.wire_types import write_wire_types

ROOT: Final = Path(__file__).parent.parent


def generate(*, only_wire_types: bool = False) -> dict[str, str]:
    """Returns the content of each generated file, keyed by its path in the repository."""
    apis = {service: read_api(api_file(service).read_text()) for service in TITLES}
    operations = {
        service: [operation for operation in OPERATIONS.values() if operation.service is service] for service in Service
    }
    names = {service: [operation.title for operation in operations[Service(service)]] for service in apis}
    unknown = sorted(
        f"{service}:{name}" for service in apis for name in names[service] if name not in apis[service].operations
    )
    if unknown:
        raise ValueError(f"the catalogue has operations that AWS doesn't have: {', '.join(unknown)}")
    kms = apis["kms"]
    files = {"cluster/wire/operations.py": write_wire_types(kms, names["kms"])}
    for service in (Service.IAM, Service.STS):
        files[f"cluster/wire/{service}.py"] = write_wire_types(apis[service], names[service], service)
    if only_wire_types:
        return {path: _formatted(source) for path, source in files.items()}
    files["client/operations.py"] = write_client_methods(kms, operations[Service.KMS] + operations[Service.KEYCLUSTER])
    for service in (Service.IAM, Service.STS):
        files[f"client/{service}.py"] = write_service_methods(apis[service], operations[service], service)
    files["client/rolesanywhere.py"] = write_roles_anywhere_methods(kms, operations[Service.ROLES_ANYWHERE])
    sources = files | {path: (ROOT / path).read_text() for path in HANDWRITTEN}
    files["client/sync_operations.py"] = write_sync_methods(sources)
    return {path: _formatted(source) for path, source in files.items()} | {
        "docs/reference/cli.md": write_cli_reference(),
        "docs/reference/client.md": write_client_reference(sources),
        "docs/reference/api.md": write_docs_page(kms, list(OPERATIONS.values())),
        "docs/reference/configuration.md": write_settings_page(),
        "docs/reference/metrics.md": write_metrics_page(),
        "docs/reference/checks.md": write_checks_page(),
    }


def _formatted(source: str) -> str:
    """Removes unused imports, and formats the source as `make lint` requires."""
    for arguments in (["check", "--fix-only", "--select", "F401,I001"], ["format"]):
        command = [sys.executable, "-m", "ruff", *arguments, "--quiet", "--stdin-filename", str(ROOT / "x.py"), "-"]
        source = subprocess.run(command, input=source, capture_output=True, text=True, check=True).stdout
    return source


if __name__ == "__main__":
    for only_wire_types in (True, False):  # Generating the rest imports the wire types, which may be broken.
        for path, text in generate(only_wire_types=only_wire_types).items():
            (ROOT / path).write_text(text)
