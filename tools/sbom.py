"""Writes a CycloneDX software bill of materials (SBOM) beside a Debian package of Keycluster, for `make release`.

It examines the package's files, not the lock files, so it lists what an installation has. The tarball has the same
tree. Nothing of the tree is run, because it may be for another architecture.
"""

import argparse
import hashlib
import json
import subprocess
import sys
import tempfile
import uuid
import venv
from collections.abc import Iterator
from importlib.metadata import distributions
from pathlib import Path
from typing import Any, Final

from tools.tree import PACKAGES

LINKED_LIBRARIES: Final = {
    "apsw": ("sqlite", "import apsw; print(apsw.sqlite_lib_version())"),
    "pyyaml": ("libyaml", "from yaml import _yaml; print(_yaml.get_version_string())"),
}
"""Maps a Python package that has no SBOM to its bundled C library, and to code that prints that library's version.

The code runs in this environment, which has the same versions of those packages.
"""
CPE_PRODUCTS: Final = {
    "python": "python:python",
    "openssl": "openssl:openssl",
    "libexpat": "libexpat_project:libexpat",
    "libzlib": "zlib:zlib",
    "liblzma": "tukaani:xz",
    "zstd": "facebook:zstandard",
    "bzip2": "bzip:bzip2",
    "libffi": "libffi_project:libffi",
}
"""Vulnerability databases know these names, not conda's."""
STEP_S_MAX: Final = 600


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("package", type=Path)
    parser.add_argument("inputs", nargs="*", metavar="NAME=VERSION", help="what the package was built from and with")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        _run("dpkg-deb", "--extract", options.package.absolute(), directory)
        sbom = describe(Path(directory, "usr/lib/keycluster/files"))
    checksum = hashlib.sha256(options.package.read_bytes()).hexdigest()
    # Attestations need a serial number, and a random one would differ between builds.
    sbom["serialNumber"] = uuid.uuid5(uuid.NAMESPACE_URL, f"sha256:{checksum}").urn
    sbom["metadata"]["component"]["hashes"] = [{"alg": "SHA-256", "content": checksum}]
    for name, _, version in (text.partition("=") for text in options.inputs):
        sbom["metadata"]["properties"].append({"name": f"keycluster:build:{name}", "value": version})
    options.package.with_suffix(".cdx.json").write_text(json.dumps(sbom, indent=2, sort_keys=True) + "\n")


def describe(tree: Path) -> dict[str, Any]:
    """Returns the SBOM of a tree (`tree.py`)."""
    project = Path(__file__).parents[1] / "pyproject.toml"
    options = ("--output-reproducible", "--spec-version", "1.6", "--pyproject", project)
    with tempfile.TemporaryDirectory() as environment:  # CycloneDX asks an interpreter for its packages.
        venv.create(environment)
        Path(environment, PACKAGES, "tree.pth").write_text(str(tree / PACKAGES))
        described = _run(sys.executable, "-m", "cyclonedx_py", "environment", *options, environment)
    sbom: dict[str, Any] = json.loads(described)
    for component in sbom["components"]:
        if linked := {library["purl"]: library for library in _linked_libraries(component["name"], tree)}:
            component["components"] = [linked[purl] for purl in sorted(linked)]
    runtime = [_conda_component(package) for package in json.loads((tree / "components.json").read_text())]
    sbom["components"] += runtime
    [root] = (entry for entry in sbom["dependencies"] if entry["ref"] == sbom["metadata"]["component"]["bom-ref"])
    root["dependsOn"] += [component["bom-ref"] for component in runtime]
    return sbom


def _conda_component(package: dict[str, str]) -> dict[str, Any]:
    name, version, subdirectory = package["name"], package["version"], package["url"].split("/")[-2]
    purl = f"pkg:conda/{name}@{version}?build={package['build']}&channel=conda-forge&subdir={subdirectory}&type=conda"
    cpe = {"cpe": f"cpe:2.3:a:{CPE_PRODUCTS[name]}:{version}:*:*:*:*:*:*:*"} if name in CPE_PRODUCTS else {}
    source = {
        "type": "distribution",
        "url": package["url"],
        "hashes": [{"alg": "SHA-256", "content": package["sha256"]}],
    }
    return cpe | {
        "type": "library",
        "bom-ref": purl,
        "name": name,
        "version": version,
        "purl": purl,
        "licenses": [{"expression": package["license"]}],
        "externalReferences": [source],
    }


def _linked_libraries(package: str, tree: Path) -> Iterator[dict[str, Any]]:
    """Yields the C and Rust libraries that are compiled into a Python package, as far as that package names them."""
    if package.lower() in LINKED_LIBRARIES:
        name, code = LINKED_LIBRARIES[package.lower()]
        version = _run(sys.executable, "-I", "-c", code).strip()
        yield {"type": "library", "name": name, "version": version, "purl": f"pkg:generic/{name}@{version}"}
    [installed] = distributions(name=package, path=[str(tree / PACKAGES)])
    for file in installed.files or ():
        if file.match("*.dist-info/sboms/*.json"):  # PEP 770.
            for library in json.loads(file.read_text()).get("components", ()):
                if library.get("scope") != "excluded":  # Those only served to build the wheel.
                    yield {
                        field: library[field]
                        for field in ("type", "name", "version", "purl", "licenses")
                        if field in library
                    }


def _run(*command: str | Path) -> str:
    # In the root directory, because Python would also find the packages of the working directory.
    return subprocess.check_output(command, cwd="/", text=True, timeout=STEP_S_MAX)


if __name__ == "__main__":
    main()
