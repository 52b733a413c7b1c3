"""Records the commit in wheels and source distributions, and optionally compiles the request path.

With KEYCLUSTER_COMPILE=1 the wheel has the request path as machine code too (decisions/compiled-wheel.md).
`make wheels` does that, with the versions of mypyc and of the libraries that were tested. All else that a build needs
to know is in pyproject.toml.
"""

import os
import runpy
import shutil
from pathlib import Path
from typing import Final

from setuptools import Extension, setup
from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist

PACKAGE: Final = Path(__file__).absolute().parent / "keycluster"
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
    broken = [name for name in ("client", "cluster", "node", "simulations") if not (PACKAGE / name).is_dir()]
    if broken:
        raise SystemExit(
            f"error: keycluster/{broken[0]} must be a symbolic link to a directory, but this checkout has no links. "
            "Clone with `git clone --config core.symlinks=true` (on Windows, turn on Developer Mode first), "
            "or install a wheel or source distribution that was built elsewhere."
        )


def stamp(tree: str) -> None:
    """Records the commit of the sources in the copy of the package below `tree`."""
    module = runpy.run_path(str(PACKAGE / "node/system/commit.py"))
    file = Path(tree, "keycluster", module["STAMP_NAME"])
    file.unlink(missing_ok=True)  # It may be a hard link to the checkout's file.
    file.write_text(f"{module['commit_of'](PACKAGE) or 'unknown'}\n")


class StampedBuild(build_py):  # type: ignore[misc]  # Setuptools has no py.typed.
    def run(self) -> None:
        if self.editable_mode:
            return
        # Setuptools would pack what an earlier build has left there, which the recorded commit may not have.
        shutil.rmtree(Path(self.build_lib, "keycluster"), ignore_errors=True)
        super().run()
        stamp(self.build_lib)


class StampedSources(sdist):  # type: ignore[misc]  # Setuptools has no py.typed.
    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        super().make_release_tree(base_dir, files)
        stamp(base_dir)


if __name__ == "__main__":
    check_links()
    setup(
        ext_modules=compiled() if os.environ.get("KEYCLUSTER_COMPILE") == "1" else [],
        cmdclass={"build_py": StampedBuild, "sdist": StampedSources},
    )
