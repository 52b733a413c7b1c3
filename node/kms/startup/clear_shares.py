"""Tracks the unencrypted recovery shares that `setup` wrote in release 0.6.0, until they have left the machine.

It recorded their place beside the configuration. The node's user and its systemd sandbox usually can't see that
place, so the shares count as present until the node or a repeated `setup` sees that they are gone. All functions block.
"""

import errno
import json
import os
from pathlib import Path
from typing import Final

import msgspec

from keycluster.cluster.environment import Disk
from keycluster.host.files import read_file
from keycluster.host.text import read_text

RECORD_NAME: Final = "node.shares"


class ClearShares(msgspec.Struct, frozen=True):
    directory: str
    names: tuple[str, ...]
    ancestor: str
    """The nearest directory above the shares that existed before them."""
    ancestor_inode: int

    def are_gone(self, *, in_sandbox: bool) -> bool:
        """False if this process can't tell."""
        try:
            # With PrivateTmp= the node has another /tmp, in which the shares would always seem to be gone.
            if in_sandbox and os.stat(self.ancestor).st_ino != self.ancestor_inode:
                return False
        except OSError:
            return False
        try:
            return set(os.listdir(self.directory)).isdisjoint(self.names)
        except OSError as error:
            return isinstance(error, FileNotFoundError)


def forget_shares(config_file: Path, disk: Disk) -> None:
    disk.remove(config_file.with_name(RECORD_NAME))


def recorded_shares(config_file: Path) -> ClearShares | None:
    """Raises OSError if there is a record that can't be read."""
    file = config_file.with_name(RECORD_NAME)
    try:
        return msgspec.convert(json.loads(read_text(read_file(file))), ClearShares)
    except FileNotFoundError:
        return None
    except ValueError, RecursionError, msgspec.MsgspecError:
        raise OSError(errno.EINVAL, f"{file} is damaged: delete it once no share is on this machine") from None


def remaining_shares(config_file: Path) -> tuple[str, ...]:
    """Returns the shares' directory, unless a running node can see that they are gone. Raises OSError."""
    shares = recorded_shares(config_file)
    if shares is None or shares.are_gone(in_sandbox=True):
        return ()
    return (shares.directory.encode(errors="replace").decode(),)
