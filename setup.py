"""With KEYCLUSTER_COMPILE=1 the wheel has the request path as machine code too (decisions/compiled-wheel.md).

`make wheels` does that, with the versions of mypyc and of the libraries that were tested. All else that a build needs
to know is in pyproject.toml.
"""

import os
from pathlib import Path
from typing import Final

from setuptools import Extension, setup

REQUEST_PATH: Final = (
    "cluster/wire/strict.py",
    "node/api/aws.py",
    "node/api/aws_services.py",
    "node/api/buffers.py",
    "node/api/connections.py",
    "node/api/connection_handler.py",
    "node/api/dispatch.py",
    "node/api/fair_scheduler.py",
    "node/api/http.py",
    "node/api/native.py",
    "node/api/sigv4.py",
    "node/operations/handlers/keys/encryption.py",
    "node/operations/framework/invocation.py",
    "node/operations/framework/node_context.py",
    "node/operations/handlers/keys/use_checks.py",
    "node/system/ready_sockets.py",
    "node/system/streams.py",
    "node/system/suspension.py",
)
"""`tests/compiled/test_sources.py` keeps out of these what mypyc would get wrong."""


def compiled() -> list[Extension]:
    from mypyc.build import mypycify  # noqa: PLC0415  # A pure wheel is built without it.

    sources = [f"keycluster/{module}" for module in REQUEST_PATH]
    return mypycify(
        ["--follow-imports=silent", *sources], opt_level="2", debug_level="0", group_name="keycluster.request_path"
    )


def check_links() -> None:
    """Stops the build if Git has checked out the links as plain files: the wheel would lack most of the package."""
    package = Path(__file__).parent / "keycluster"
    broken = [name for name in ("client", "cluster", "node", "simulations") if not (package / name).is_dir()]
    if broken:
        raise SystemExit(
            f"error: keycluster/{broken[0]} must be a symbolic link to a directory, but this checkout has no links. "
            "Clone with `git clone --config core.symlinks=true` (on Windows, turn on Developer Mode first), "
            "or install a wheel or source distribution that was built elsewhere."
        )


if __name__ == "__main__":
    check_links()
    setup(ext_modules=compiled() if os.environ.get("KEYCLUSTER_COMPILE") == "1" else [])
