"""What every command in the log is built on. The commands are in `commands.py` and the modules `*_commands.py`."""

from typing import ClassVar, Final

from msgspec import Struct

from keycluster.cluster.versions import FIRST


class Part(Struct, frozen=True, array_like=True):
    """The base class of a command and all its parts."""


class Body(Part, frozen=True):
    """A command's body: an array that begins with its tag."""

    since: ClassVar[int] = FIRST
    """The region's version that brings the command. It may not be proposed before."""
    grows: ClassVar[bool] = False
    """Whether the state may need more room for it. Such commands are refused while disks are nearly full."""


class NewBackingKey(Part, frozen=True):
    """A backing key that the proposer made: an id of 16 random bytes, and the key token."""

    id: bytes
    token: bytes

    def __repr__(self) -> str:
        return f"NewBackingKey(id={self.id.hex()})"


NO_BACKING_KEY: Final = NewBackingKey(b"", b"")
"""Where a command has none: for a key whose material is to be imported, or because the proposer expects a refusal."""
