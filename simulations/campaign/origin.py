"""The inputs of a run other than its spec: the code and the versions of its dependencies.

If both are unchanged, the same spec gives the same trace. The commit is recorded so that people can check it out.
"""

import hashlib
import platform
from dataclasses import dataclass, field
from functools import cache
from importlib import metadata
from pathlib import Path
from typing import Final

import apsw

import keycluster
from keycluster.node.common.system.commit import run_git

LAYERS: Final = ("client", "cluster", "host", "node", "officer", "simulations", "trail")
"""The packages whose code determines a run."""

PACKAGES: Final = ("apsw", "msgpack", "msgspec", "trio", "cryptography")
"""Packages whose versions may change a trace, through their encodings or their order of operations."""


@dataclass(frozen=True, slots=True)
class Origin:
    """Identifies the code and package versions of a run. Fields that a replay file lacks are empty."""

    code_sha256: str = ""
    commit: str = ""
    """The output of `git describe`, or the package's version."""
    versions: dict[str, str] = field(default_factory=dict)

    def is_same_code(self, other: Origin) -> bool:
        return self.code_sha256 == other.code_sha256

    def changes_to(self, now: Origin) -> list[str]:
        """Returns the reasons why a run may differ under `now`. Fields that the replay file lacks aren't compared."""
        changes = []
        if self.code_sha256 and not self.is_same_code(now):
            changes.append(f"the code has changed since (then {self.commit or 'unknown'}, now {now.commit})")
        for name, then in self.versions.items():
            if then != now.versions.get(name):
                changes.append(f"{name} was {then}, is {now.versions.get(name, 'unknown')}")
        return changes


@cache
def origin() -> Origin:
    """Returns the code hash, commit and package versions of this process."""
    return Origin(code_sha256(), commit(), versions())


@cache
def code_sha256() -> str:
    """A hash of all modules that a run may use, with their names."""
    return tree_sha256(Path(keycluster.__file__).parent)


def tree_sha256(root: Path) -> str:
    """Returns a hash of the names and contents of the modules in `LAYERS`, for the package at `root`."""
    total = hashlib.sha256()
    for layer in LAYERS:
        folder = (root / layer).resolve()
        for path in sorted(folder.rglob("*.py")):
            if path.parent.name == "measurements":  # A checkout has them, and an installed package doesn't.
                continue
            content = hashlib.sha256(path.read_bytes()).hexdigest()
            total.update(f"{layer}/{path.relative_to(folder).as_posix()} {content}\n".encode())
    return total.hexdigest()


def versions() -> dict[str, str]:
    return {
        "Python": platform.python_version(),
        "SQLite": apsw.sqlite_lib_version(),
        **{name: metadata.version(name) for name in PACKAGES},
    }


def commit() -> str:
    """The commit of the package's checkout, or its version if it isn't in one."""
    folder = Path(keycluster.__file__).resolve().parent
    # If the package is installed inside another project's checkout, that repository doesn't track it.
    if run_git(folder, "ls-files", "--error-unmatch", "__init__.py"):
        described = run_git(folder, "describe", "--always", "--dirty")
        if described:
            return described
    return f"version {metadata.version('keycluster')}"
