"""`make test-compiled`: builds the compiled wheel, and runs tests in a copy of the checkout that has its machine code.

Arguments go to pytest. By default it runs all tests that exercise the request path.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from zipfile import ZipFile

ROOT = Path(__file__).resolve().parents[2]
INTERPRETED = "KEYCLUSTER_INTERPRETED"
"""The variable that gives the tests in the copy the path of the interpreted checkout."""
SHARED = (".git", ".venv", ".sdks", ".released", ".programs")
LEFT_OUT = ("__pycache__", "build", "wheels", ".*_cache", ".hypothesis")
FOLDERS = ("tests/compiled", "tests/cluster/wire", "tests/node", "tests/client", "tests/reports", "tests/region")
BUILD_S_MAX = 1_200


def compile_copy(copy: Path) -> None:
    shutil.copytree(ROOT, copy, symlinks=True, ignore=shutil.ignore_patterns(*SHARED, *LEFT_OUT))
    for name in SHARED:
        if (ROOT / name).exists():
            (copy / name).symlink_to(ROOT / name)
    build = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--no-build-isolation", "."]
    subprocess.run(build, cwd=copy, env={**os.environ, "KEYCLUSTER_COMPILE": "1"}, timeout=BUILD_S_MAX, check=True)
    with ZipFile(next(copy.glob("*.whl"))) as wheel:
        wheel.extractall(copy, [name for name in wheel.namelist() if name.endswith(".so")])
    shutil.rmtree(copy / "build")


def main(arguments: list[str]) -> int:
    with tempfile.TemporaryDirectory(prefix="keycluster-compiled-") as folder:
        copy = Path(folder, "checkout")
        print("compiling the request path, about two minutes", flush=True)
        compile_copy(copy)
        pytest = [sys.executable, "-m", "pytest", "--numprocesses", "2", "--dist", "loadfile", "--no-loadscope-reorder"]
        environment = {**os.environ, "PYTHONPATH": str(copy), INTERPRETED: str(ROOT)}
        return subprocess.run([*pytest, *(arguments or FOLDERS)], cwd=copy, env=environment, check=False).returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
