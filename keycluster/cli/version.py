"""`keycluster --version`. With --json it adds the versions of Python and of the C libraries."""

import json
import platform
from importlib.metadata import version
lazy import ssl

lazy import apsw
lazy from cryptography.hazmat.backends.openssl import backend

from keycluster.node.common.system.commit import running_commit
from keycluster.node.common.system.installation import COMPONENTS


def print_version(*, as_json: bool) -> None:
    release, commit = version("keycluster"), running_commit()
    if not as_json:
        print(f"keycluster {release} (commit {commit or 'unknown'})")
        return
    bundled = json.loads(COMPONENTS.read_text()) if COMPONENTS.exists() else []
    libraries = {component["name"]: component["version"] for component in bundled} | {
        "python": platform.python_version(),
        "openssl": ssl.OPENSSL_VERSION.split()[1],
        "cryptography-openssl": backend.openssl_version_text().split()[1],
        "sqlite": apsw.sqlite_lib_version(),
    }
    print(json.dumps({"release": release, "commit": commit, "libraries": libraries}, indent=2, sort_keys=True))
