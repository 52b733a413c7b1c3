"""Gives a system from debootstrap this Python, which no stable release of Debian has."""

import subprocess
from pathlib import Path

from tools.package import INTERPRETER


def copy_python(root: Path, *aliases: str) -> None:
    """Copies the installation to its own path below `root`, and links its name and `aliases` in /usr/local/bin."""
    prefix = INTERPRETER.parents[1]
    assert prefix != Path("/usr"), "these tests need a Python with its own prefix, such as /usr/local"
    copy = root / prefix.relative_to("/")
    copy.mkdir(parents=True, exist_ok=True)
    subprocess.run(["cp", "--archive", "--no-target-directory", prefix, copy], check=True)
    links = {root / "usr/local/bin" / name: INTERPRETER for name in (INTERPRETER.name, *aliases)}
    if (bundle := copy / "ssl/cert.pem").parent.exists():  # It has its own OpenSSL.
        links[bundle] = Path("/etc/ssl/certs/ca-certificates.crt")
    for link, target in links.items():
        if link != root / target.relative_to("/"):
            link.unlink(missing_ok=True)
            link.symlink_to(target)
