"""Base classes of the commands in the log. Each command is in the module of its subject."""

from typing import ClassVar, Final, override

from msgspec import Struct

from keycluster.cluster.versions import FIRST


class Part(Struct, frozen=True, array_like=True):
    """The base class of a command and all its parts."""


class Body(Part, frozen=True):
    """A command's body: an array that begins with its tag."""

    since: ClassVar[int] = FIRST
    """The region version that introduces the command. It must not be proposed in an earlier version."""
    is_deferrable: ClassVar[bool] = False
    """Whether the archive may leave the command to a later segment, because a restore doesn't need it.

    A rollback that loses only such commands isn't detected. So a command that revokes access is never deferrable.
    """

    @property
    def only_revokes(self) -> bool:
        """Whether this use of a command that can affect custody only takes access away, and so affects none."""
        return False


class NewBackingKey(Part, frozen=True):
    """A backing key that the proposer generated: an id of 16 random bytes, and the key token."""

    id: bytes
    token: bytes

    @override
    def __repr__(self) -> str:
        return f"NewBackingKey(id={self.id.hex()})"


NO_BACKING_KEY: Final = NewBackingKey(b"", b"")
"""A placeholder for a missing backing key: the material will be imported, or the proposer expects a rejection."""
