"""Records the commit in wheels and source distributions. All else that a build needs to know is in pyproject.toml."""

import runpy
import shutil
from pathlib import Path
from typing import Final

from setuptools import setup
from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist

PACKAGE: Final = Path(__file__).absolute().parent / "keycluster"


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
    module = runpy.run_path(str(PACKAGE / "node/common/system/commit.py"))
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
    setup(cmdclass={"build_py": StampedBuild, "sdist": StampedSources})
