"""Builds the files of a release from the checkout's commit, for `make release`.

Two builds of one commit give identical files if they use the same versions of the system's `TOOLCHAIN` and of Helm. To
keep the rest of the machine out, the sources come from `git archive`, the tools and the bundled Python from lock files,
all dates from the commit, and only variables for reaching a package index from the environment.

It runs before anything is installed, and so imports only the standard library.
"""

import argparse
import gzip
import hashlib
import io
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Mapping
from datetime import UTC, date, datetime
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[1]
TOOLCHAIN: Final = ("dpkg", "liblzma5", "zlib1g")
"""The Debian packages whose versions can change the result. The SBOM records them."""
INDEX_VARIABLES: Final = (
    *("HOME", "XDG_CACHE_HOME", "XDG_CONFIG_HOME", "SSL_CERT_DIR", "SSL_CERT_FILE", "REQUESTS_CA_BUNDLE"),
    *("PIP_CONFIG_FILE", "PIP_INDEX_URL", "PIP_EXTRA_INDEX_URL", "PIP_CERT", "PIP_TRUSTED_HOST", "PIP_PROXY"),
    *("PIP_FIND_LINKS", "PIP_NO_INDEX", "PIP_DEFAULT_TIMEOUT", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"),
    "CONDA_FORGE_URL",
)
STEP_S_MAX: Final = 3_600
SUPPORT_DAYS_MIN: Final = 90
"""Users need this time to get the next release before a runtime's security fixes end."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--revision", default="1", help="the Debian revision; raise it to rebuild one version")
    options = parser.parse_args()
    os.umask(0o022)
    release = ROOT / "dist/release"
    try:
        helm = _check_machine()
        shutil.rmtree(release, ignore_errors=True)  # After a failure, it would pass for this commit's.
        with tempfile.TemporaryDirectory(prefix="keycluster-release-") as directory:
            shutil.copytree(build(Path(directory), helm=helm, revision=options.revision), release)
    except (OSError, subprocess.SubprocessError) as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit("error: interrupted")
    print((release / "SHA256SUMS").read_text(), end="")


def _check_machine() -> str:
    """Exits if the build can't succeed or wouldn't be the commit's. Returns the path of Helm."""
    if not (ROOT / ".git").exists():
        sys.exit("error: a release is built from a commit, so it needs a Git checkout")
    if changed := _run("git", "status", "--porcelain", "--untracked-files=no"):
        sys.exit(f"error: a release is built from a commit. Commit or undo these changes:\n{changed}")
    if shutil.which("dpkg-query") is None:
        sys.exit("error: build a release on Debian or Ubuntu")
    if missing := sorted({*TOOLCHAIN} - {*_installed_packages()}):
        sys.exit(f"error: packages are missing. Run: apt-get install {' '.join(missing)}")
    return shutil.which("helm") or sys.exit("error: the chart needs `helm` on the PATH: see https://helm.sh")


def check_support(lock: str, committed: date) -> None:
    """Exits unless `lock`, the text of deploy/python.lock, records enough support for each of its packages.

    The commit's date decides, and not today's, so that an old release can still be reproduced.
    """
    lines = [line.split() for line in lock.splitlines() if line and not line.startswith("#")]
    ends = {words[1]: words[2] for words in lines if words[0] == "support"}
    faults = []
    for path in (words[0] for words in lines if words[0] != "support"):
        end = next((end for series, end in ends.items() if f"/{series}." in path), None)
        if end is None:
            faults.append(f"{path}: its series has no line `support`")
        elif end != "unpublished" and (date.fromisoformat(end) - committed).days <= SUPPORT_DAYS_MIN:
            faults.append(f"{path}: the end of its support is {end}")
    if faults:
        rule = f"a release needs more than {SUPPORT_DAYS_MIN} days of support from its commit's date, {committed}"
        sys.exit("\n".join([f"error: {rule}. Update deploy/python.lock:", *faults]))


def build(directory: Path, *, helm: str, revision: str) -> Path:
    """Builds the release below the empty `directory`, and returns the subdirectory that has its files."""
    source, tools = directory / "source", directory / "venv/bin"
    python, dist = tools / "python", source / "dist"
    commit, epoch, author = _run("git", "log", "-1", "--no-show-signature", "--format=%H %ct <%ae>").split(maxsplit=2)
    check_support((ROOT / "deploy/python.lock").read_text(), datetime.fromtimestamp(int(epoch), UTC).date())
    environment = {name: value for name, value in os.environ.items() if name.upper() in INDEX_VARIABLES}
    environment |= {"PATH": "/usr/bin:/bin", "LC_ALL": "C.UTF-8", "TZ": "UTC", "TMPDIR": str(directory)}
    environment |= {"SOURCE_DATE_EPOCH": epoch, "PYTHONHASHSEED": "0", "DEBEMAIL": author.strip("<>")}
    environment["PIP_ONLY_BINARY"] = ":all:"  # A dependency that was built here wouldn't be the file that is pinned.

    def step(title: str, *command: str | Path) -> None:
        print(title, file=sys.stderr, flush=True)
        _run(*command, cwd=source, environment=environment)

    directory.chmod(0o700)  # Clears an inherited setgid bit, which the package's directories would get too.
    source.mkdir()
    settings = ("-c", "core.autocrlf=false", "-c", f"core.attributesFile={os.devnull}", "-c", "tar.umask=022")
    _run("git", *settings, "archive", "--output", directory / "source.tar", commit)
    step(f"exporting commit {commit}", "tar", "--extract", "--no-same-owner", "--file", directory / "source.tar")
    (source / "keycluster/COMMIT").write_text(f"{commit}\n")  # A fork's file may lack the placeholder.
    step("creating a virtual environment", sys.executable, "-m", "venv", tools.parent)
    pip = (python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-compile", "--require-hashes")
    step("installing the pinned tools", *pip, "-r", "deploy/release.lock", "-r", "deploy/extras.lock")
    building = ("-m", "build", "--quiet", "--no-isolation", "--sdist", "--wheel")
    step("building the source distribution and the wheel", python, *building)
    step("building the chart", helm, "package", "--destination", dist, "deploy/helm/keycluster")
    [wheel] = dist.glob("*.whl")
    packaging = ("-m", "tools.package", "--wheel", wheel, "--revision", revision, "--architectures", "amd64", "arm64")
    step("building the tarballs and the Debian packages", python, *packaging)
    installed = _installed_packages()
    inputs = [f"commit={commit}", f"helm={_run(helm, 'version', '--short')}"]
    inputs += [f"{name}={installed[name]}" for name in TOOLCHAIN]
    inputs.append(f"python={sys.version}")
    for package in sorted(dist.glob("*.deb")):
        step(f"writing the SBOM of {package.name}", python, "-m", "tools.sbom", package, *inputs)
    for archive in (*dist.glob("*.tar.gz"), *dist.glob("*.tgz")):
        normalise_archive(archive, epoch=int(epoch))
    sums = [f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in sorted(dist.iterdir())]
    (dist / "SHA256SUMS").write_text("".join(sums))
    return dist


def normalise_archive(archive: Path, *, epoch: int) -> None:
    """Rewrites a gzipped tar file without the owners, times and order of the machine that made it.

    Setuptools' source distributions and Helm's charts don't honour SOURCE_DATE_EPOCH.
    """
    content = io.BytesIO()
    with tarfile.open(archive) as old, tarfile.open(fileobj=content, mode="w") as new:
        for member in sorted(old, key=lambda member: member.name):
            member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
            member.mtime, member.pax_headers = epoch, {}
            new.addfile(member, old.extractfile(member) if member.isfile() else None)
    archive.write_bytes(gzip.compress(content.getvalue(), mtime=epoch))


def _installed_packages() -> dict[str, str]:
    """Returns the versions of the machine's Debian packages, by name."""
    lines = _run("dpkg-query", "--show", "--showformat=${db:Status-Status} ${Package} ${Version}\\n").splitlines()
    return {words[1]: words[2] for words in map(str.split, lines) if words[0] == "installed"}


def _run(*command: str | Path, cwd: Path = ROOT, environment: Mapping[str, str] | None = None) -> str:
    words = [str(word) for word in command]
    return subprocess.check_output(words, cwd=cwd, env=environment, text=True, timeout=STEP_S_MAX).rstrip()


if __name__ == "__main__":
    main()
