"""Locates and configures SoftHSM2, a software PKCS #11 module, for tests, `dev` and evaluation.

`make softhsm` unpacks it into the virtual environment. Otherwise the system's copy is used.
"""

import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

UNPACKED: Final = Path(sys.prefix, "softhsm")
LIBRARIES: Final = (
    UNPACKED / "usr/lib/softhsm/libsofthsm2.so",
    Path("/usr/lib/softhsm/libsofthsm2.so"),  # Debian, Ubuntu
    Path("/usr/lib64/pkcs11/libsofthsm2.so"),  # Fedora, RHEL
    Path("/usr/lib/pkcs11/libsofthsm2.so"),  # Arch
    Path("/usr/local/lib/softhsm/libsofthsm2.so"),
)


def library() -> Path | None:
    """Returns the path of the SoftHSM2 library, or None if it isn't installed (see `make softhsm`)."""
    return next((path for path in LIBRARIES if path.exists()), None)


def variables(folder: Path) -> Mapping[str, str]:
    """Creates a token directory and a configuration file in `folder`. Returns SoftHSM's environment variables."""
    tokens, configuration = folder / "tokens", folder / "softhsm2.conf"
    tokens.mkdir(mode=0o700, parents=True, exist_ok=True)
    configuration.write_text(f"directories.tokendir = {tokens}\nobjectstore.backend = file\nlog.level = ERROR\n")
    return {"SOFTHSM2_CONF": str(configuration)}
