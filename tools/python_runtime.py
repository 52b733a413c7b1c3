"""Lays out conda-forge's CPython so that it runs from any directory, and takes nothing but the C library from its host.

deploy/python.lock pins the packages. Nothing here runs them, so one machine can lay out both architectures.
"""

import hashlib
import json
import os
import shutil
import sys
import tarfile
import tempfile
import zipfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.request import urlopen

from tools.binaries import replace_bytes

ROOT: Final = Path(__file__).parents[1]
CHANNEL: Final = "https://conda.anaconda.org/conda-forge"
PYTHON: Final = "python3.15"
DOWNLOAD_S_MAX: Final = 120
UNUSED: Final = (
    *("config-*", "ensurepip", "idlelib", "pydoc_data", "site-packages", "test", "turtledemo", "venv", "__pycache__"),
    *("curses", "sqlite3", "tkinter", "turtle.py", "*.orig", "_sysconfigdata_*_conda_*"),
    *("_curses*.so", "_sqlite3.*.so", "_tkinter.*.so", "_uuid.*.so", "readline.*.so", "_remote_debugging.*.so"),
    *("_test*.so", "_ctypes_test.*.so", "_xxtestfuzz.*.so", "xx*.so"),
)
"""Parts of the standard library. The lock file omits the libraries that only these need."""
NOWHERE: Final = b"/dev/null"
"""Replaces the prefix of conda's build in all paths. Whoever could create the prefix, which is in /home, would
otherwise choose OpenSSL's configuration and providers. The host's own are meant for another version of OpenSSL."""
CA_PATHS: Final = {b"/ssl/certs\0": b"/etc/ssl/certs\0", b"/ssl/cert.pem\0": b"/etc/pki/tls/cert.pem\0"}
"""Replaces OpenSSL's paths below that prefix: the CA certificates of most systems, and those of Red Hat's."""


@dataclass(frozen=True, slots=True)
class Architecture:
    name: str
    """Debian's name, which the release's files have."""
    machine: str
    conda: str


ARCHITECTURES: Final = {
    "amd64": Architecture("amd64", "x86_64", "linux-64"),
    "arm64": Architecture("arm64", "aarch64", "linux-aarch64"),
}


def lay_out_python(tree: Path, architecture: Architecture) -> list[dict[str, str]]:
    """Fills the directory `tree`, and returns a description of each package that it used."""
    libraries, components = tree / "lib", []
    libraries.mkdir(parents=True)
    for path, checksum in _pinned(architecture):
        with tempfile.TemporaryDirectory() as directory:
            index = _unpack(_download(path, checksum), package := Path(directory))
            shutil.copytree(package / "info/licenses", tree / "licences" / index["name"])
            if index["name"] == "python":
                shutil.copy(package / "bin" / PYTHON, tree / "python")
                shutil.copytree(package / "lib" / PYTHON, libraries / PYTHON, ignore=shutil.ignore_patterns(*UNUSED))
            for library in package.glob("lib/*.so.*"):
                shutil.copy(library, libraries / library.name)
        described = {field: index[field] for field in ("name", "version", "build", "license")}
        components.append(described | {"url": f"{CHANNEL}/{path}", "sha256": checksum})
    _separate_libraries(tree)
    _trust_the_host_s_cas(tree)
    # With this file, the interpreter searches only the tree for modules, however it is started.
    search_path = (f"lib/{PYTHON}", f"lib/{PYTHON}/lib-dynload", f"lib/{PYTHON}/site-packages")
    (tree / "python._pth").write_text("".join(f"{entry}\n" for entry in search_path))
    (tree / "bin").mkdir()
    (tree / "bin/python").symlink_to("../python")
    return components


def _pinned(architecture: Architecture) -> Iterator[list[str]]:
    lines = (ROOT / "deploy/python.lock").read_text().splitlines()
    return (line.split() for line in lines if line.startswith(f"{architecture.conda}/"))


def _download(path: str, checksum: str) -> Path:
    """Keeps the file for later builds. Exits if it isn't the pinned one."""
    file = ROOT / "build/downloads" / path
    if not file.exists() or hashlib.sha256(file.read_bytes()).hexdigest() != checksum:
        with urlopen(f"{os.environ.get('CONDA_FORGE_URL', CHANNEL)}/{path}", timeout=DOWNLOAD_S_MAX) as response:  # noqa: S310
            content = response.read()
        if hashlib.sha256(content).hexdigest() != checksum:
            sys.exit(f"error: {path} doesn't have the checksum in deploy/python.lock")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)
    return file


def _unpack(file: Path, package: Path) -> dict[str, str]:
    """Unpacks a conda package without the prefix of its build, and returns its index."""
    with zipfile.ZipFile(file) as outer:
        for name in outer.namelist():
            if name.endswith(".tar.zst"):
                with outer.open(name) as stream, tarfile.open(fileobj=stream, mode="r|zst") as inner:
                    inner.extractall(package, filter="data")
    for entry in json.loads((package / "info/paths.json").read_text())["paths"]:
        if prefix := entry.get("prefix_placeholder", "").encode():
            replace_bytes(package / entry["_path"], prefix, NOWHERE, is_text=entry["file_mode"] == "text")
    index: dict[str, str] = json.loads((package / "info/index.json").read_text())
    return index


def _separate_libraries(tree: Path) -> None:
    """Renames the libraries from `*.so.N` to `*.kc.N`, and deletes those that nothing names.

    The dynamic linker loads each name only once. Without this, a vendor's PKCS #11 module that needs the host's
    libcrypto.so.3 would get the bundled one, with another version and without the host's configuration.
    """
    libraries = sorted(tree.glob("lib/*.so.*"))
    programs = [tree / "python", *tree.glob(f"lib/{PYTHON}/lib-dynload/*.so")]
    names = {library: library.name.encode() + b"\0" for library in libraries}
    contents = {path: path.read_bytes() for path in (*programs, *libraries)}
    needed = [library for library in libraries if any(names[library] in contents[program] for program in programs)]
    # A library has several names. If the programs use none of them, they may load the host's library by another.
    if unused := {_stem(library) for library in libraries} - {_stem(library) for library in needed}:
        sys.exit(f"error: Python doesn't name {', '.join(sorted(unused))}, which deploy/python.lock pins")
    for library in needed:
        for path in (*programs, *needed):
            if path == library or names[library] in contents[path]:  # The linker knows a library by the name inside it.
                replace_bytes(path, names[library], names[library].replace(b".so.", b".kc."))
    # The interpreter moves up from bin/, to lie beside lib/.
    replace_bytes(tree / "python", b"$ORIGIN/../lib\0", b"$ORIGIN/lib\0")
    for library in libraries:
        if library in needed:
            library.rename(library.with_name(library.name.replace(".so.", ".kc.")))
        else:
            library.unlink()


def _stem(library: Path) -> str:
    return library.name.partition(".")[0]


def _trust_the_host_s_cas(tree: Path) -> None:
    [libcrypto] = tree.glob("lib/libcrypto.*")
    for old, new in CA_PATHS.items():
        replace_bytes(libcrypto, NOWHERE + old, new)
