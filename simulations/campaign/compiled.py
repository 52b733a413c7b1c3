"""Compiles the core simulator to machine code with mypyc, which ships with mypy.

All sources are copied to a cache directory named after a hash of the sources and the toolchain. The hot modules are
compiled there, and workers import that copy, so editing the code doesn't affect a running campaign. Only these workers
use it. The interpreter is the reference: it shrinks and draws failed runs, and a differing trace is reported.

The cache is private to the user (0700), because anyone who can write to it controls the code that runs.
"""

import fcntl
import hashlib
import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from importlib import import_module, metadata
from importlib.machinery import ExtensionFileLoader
from importlib.util import find_spec
from pathlib import Path
from typing import Final

import keycluster
from keycluster.simulations.campaign.origin import LAYERS, code_sha256, tree_sha256

HOT: Final = (
    "cluster/raft/*.py",
    "cluster/leases/*.py",
    "cluster/consensus/acknowledgements.py",
    "cluster/cluster_time.py",
    "cluster/consensus/group_commit.py",
    "cluster/invariant.py",
    "cluster/marks.py",
    "cluster/consensus/pending.py",
    "cluster/consensus/replica.py",
    "cluster/consensus/replica_ready.py",
    "cluster/consensus/witness.py",
    "simulations/core/*.py",
    "simulations/core/checks/*.py",
    "simulations/core/faults/*.py",
    "simulations/trace.py",
)
"""The modules in which a run of the core simulator spends most of its time."""

INTERPRETED: Final = (
    *("__init__.py", "messages.py"),  # msgspec builds the message classes, which conflicts with mypyc's own.
    *("nemesis.py", "changes.py", "rollback.py", "links.py", "shape.py", "speed.py"),  # Rarely run.
)
"""Modules that match `HOT` but aren't compiled."""

KEPT_S: Final = 14 * 24 * 3600  # A build that is unused for this long is removed before the next build.
PAYS_FROM_S: Final = 60_000.0
"""The total simulated seconds from which compiling pays off. The interpreter needs about eight minutes of CPU time for
this much."""
TOOLS: Final = ("mypy", "setuptools")
UNSUITED = "a worker doesn't run the compiled code"


class CannotCompile(Exception):
    """The code can't be compiled. The message names the missing tool or quotes the compiler."""


def compiled_code(tell: Callable[[str], None]) -> Path:
    """Returns the directory from which to import the compiled `keycluster`.

    Builds it if necessary, which takes a minute or more and is announced through `tell`. Raises `CannotCompile`.
    """
    cache = _own_folder(_cache_home() / "keycluster" / "compiled")
    with _locked(cache / ".lock"):
        return build(Path(keycluster.__file__).parent, HOT, code_sha256(), cache=cache, tell=tell)


def compiled_if_it_pays(tell: Callable[[str], None], *, simulated_s: float) -> Path | None:
    """Returns the directory of the compiled code if it is cached or worth building for `simulated_s` simulated seconds.

    Otherwise returns None. If the build fails, reports that through `tell` and returns None.
    """
    try:
        if simulated_s >= PAYS_FROM_S:
            return compiled_code(tell)
    except CannotCompile as error:
        tell(f"interpreted, which takes twice as long: {error}")
        return None
    target = _cache_home() / "keycluster" / "compiled" / _key(HOT, code_sha256())
    if not target.is_dir():
        return None
    try:
        _own_folder(target.parent)
        os.utime(target)
    except CannotCompile, OSError:
        return None
    return target


def build(root: Path, hot: Sequence[str], code: str, *, cache: Path, tell: Callable[[str], None]) -> Path:
    """Compiles modules of the package at `root`, whose `tree_sha256` is `code`, unless the result is cached."""
    target = cache / _key(hot, code)
    if not target.exists():
        _require_tools()
        tell("compiling the simulator, a minute or some, once for each state of its code")
        _remove_old(cache)
        with tempfile.TemporaryDirectory(dir=cache, prefix="new-") as folder:
            work = Path(folder) / "code"
            _copy(root, work / root.name)
            if tree_sha256(work / root.name) != code:
                raise CannotCompile("the code was changed while it was copied: try again")
            _compile(work, list(_modules(work / root.name, hot)), log=cache / "build.log")
            work.rename(target)
    os.utime(target)
    return target


def require_compiled(code: str) -> None:
    """Checks, in a worker, that it runs the build of the sources with hash `code`. Raises `CannotCompile`."""
    root = Path(keycluster.__file__).parent
    if code_sha256() != code:
        raise CannotCompile(f"{UNSUITED}: {root} has other sources")
    for path in _modules(root, HOT):
        module = import_module(".".join(path.relative_to(root.parent).with_suffix("").parts))
        if not isinstance(getattr(module.__spec__, "loader", None), ExtensionFileLoader):
            raise CannotCompile(f"{UNSUITED}: {module.__name__} is interpreted")


def _modules(root: Path, hot: Sequence[str]) -> Iterator[Path]:
    for pattern in hot:
        yield from (path for path in sorted(root.glob(pattern)) if path.name not in INTERPRETED)


def _key(hot: Sequence[str], code: str) -> str:
    """Returns a hash of all inputs to a build."""
    tools = [f"{name} {metadata.version(name)}" for name in TOOLS if find_spec(name) is not None]
    parts = [code, *hot, *INTERPRETED, sys.version, sysconfig.get_platform(), *tools, shlex.join(_compiler())]
    return hashlib.sha256("\n".join(parts).encode()).hexdigest()[:24]


def _compiler() -> list[str]:
    return shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc")


def _require_tools() -> None:
    if find_spec("mypyc") is None or find_spec("setuptools") is None:
        raise CannotCompile("--compiled needs mypyc: in Keycluster's source directory, run pip install '.[compiled]'")
    compiler = _compiler()[0]
    if shutil.which(compiler) is None:
        raise CannotCompile(f"--compiled needs a C compiler, and there is no {compiler}")
    if not (Path(sysconfig.get_path("include")) / "Python.h").exists():
        raise CannotCompile("--compiled needs Python's own headers (Debian: python3-dev)")


def _copy(root: Path, target: Path) -> None:
    """Copies only the sources. A checkout's symbolic links become directories."""
    places = [(path, target / path.name) for path in root.glob("*.py")]
    for layer in LAYERS:
        folder = (root / layer).resolve()
        places += [(path, target / layer / path.relative_to(folder)) for path in folder.rglob("*.py")]
    for path, place in places:
        place.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(path, place)


def _compile(work: Path, modules: Sequence[Path], *, log: Path) -> None:
    """Compiles modules beside their sources, in `work`."""
    command = [sys.executable, "-m", "mypyc", "--strict", "--follow-imports=silent", f"--cache-dir={os.devnull}"]
    with log.open("w") as output:
        status = subprocess.run(  # noqa: S603
            [*command, *(str(path.relative_to(work)) for path in modules)],
            cwd=work,
            env={**os.environ, "PYTHONPATH": "", "MYPYC_OPT_LEVEL": "2", "MYPYC_DEBUG_LEVEL": "0"},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            check=False,
        ).returncode
    if status != 0:
        lines = log.read_text(errors="replace").strip().splitlines()
        error = next((line for line in lines if "error" in line), lines[-1] if lines else f"status {status}")
        raise CannotCompile(f"mypyc failed ({log}): {error.strip()}")
    shutil.rmtree(work / "build", ignore_errors=True)


# The cache


def _cache_home() -> Path:
    """Returns the XDG cache directory. As the specification requires, a relative path is ignored."""
    home = Path(os.environ.get("XDG_CACHE_HOME", ""))
    return home if home.is_absolute() else Path.home() / ".cache"


def _own_folder(path: Path) -> Path:
    """Creates the directory if necessary, and checks that no other user can write to it."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.mkdir(mode=0o700, exist_ok=True)
    status = path.lstat()
    if status.st_uid != os.getuid() or status.st_mode & 0o077:
        raise CannotCompile(f"{path} must be this user's own folder, with mode 0700")
    return path


@contextmanager
def _locked(path: Path) -> Iterator[None]:
    """Lets one process build at a time. The others wait and then use its result."""
    with path.open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _remove_old(cache: Path) -> None:
    before = time.time() - KEPT_S
    for folder in cache.iterdir():
        if folder.is_dir() and folder.stat().st_mtime < before:
            shutil.rmtree(folder, ignore_errors=True)
