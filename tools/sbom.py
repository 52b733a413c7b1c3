"""Writes a CycloneDX software bill of materials (SBOM) beside a Debian package of Keycluster, for `make release`.

It examines the package's files, not the lock files, so it lists what an installation has.
"""

import argparse
import hashlib
import json
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Iterator
from importlib.metadata import distributions
from pathlib import Path
from typing import Any, Final

LINKED_LIBRARIES: Final = {
    "apsw": ("sqlite", "import apsw; print(apsw.sqlite_lib_version())"),
    "pyyaml": ("libyaml", "from yaml import _yaml; print(_yaml.get_version_string())"),
}
"""Maps a Python package that has no SBOM to its bundled C library, and to code that prints that library's version."""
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


def describe(environment: Path) -> dict[str, Any]:
    """Returns the SBOM of a virtual environment that has Keycluster."""
    project = Path(__file__).parents[1] / "pyproject.toml"
    options = ("--output-reproducible", "--spec-version", "1.6", "--pyproject", project)
    sbom: dict[str, Any] = json.loads(_run(sys.executable, "-m", "cyclonedx_py", "environment", *options, environment))
    for component in sbom["components"]:
        if linked := {library["purl"]: library for library in _linked_libraries(component["name"], environment)}:
            component["components"] = [linked[purl] for purl in sorted(linked)]
    return sbom


def _linked_libraries(package: str, environment: Path) -> Iterator[dict[str, Any]]:
    """Yields the C and Rust libraries that are compiled into a Python package, as far as that package names them."""
    if package.lower() in LINKED_LIBRARIES:
        name, code = LINKED_LIBRARIES[package.lower()]
        version = _run(environment / "bin/python", "-I", "-c", code).strip()
        yield {"type": "library", "name": name, "version": version, "purl": f"pkg:generic/{name}@{version}"}
    [installed] = distributions(name=package, path=[str(path) for path in environment.glob("lib/*/site-packages")])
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
