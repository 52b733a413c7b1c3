"""Lets root work as another user, so that it trusts no file that this user can edit or replace with a link."""

import errno
import os
import pwd
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path

from keycluster.cluster.command_failure import CommandFailed, reason
from keycluster.node.common.system.hardening import harden, unlock_memory
from keycluster.node.common.system.paths import path_entries, service_user_ids


@dataclass(frozen=True, slots=True)
class Identity:
    uid: int
    gid: int
    groups: tuple[int, ...]

    @classmethod
    def current(cls) -> Identity:
        return cls(os.getuid(), os.getgid(), tuple(os.getgroups()))

    @classmethod
    def of_owner(cls, file: os.stat_result) -> Identity:
        try:
            user = pwd.getpwuid(file.st_uid)
        except KeyError:  # A container's user may have no entry. The file's group could be root's.
            return cls(file.st_uid, file.st_gid or file.st_uid, ())
        return cls(user.pw_uid, user.pw_gid, tuple(os.getgrouplist(user.pw_name, user.pw_gid)))

    def become_permanently(self) -> None:
        """Gives up root."""
        try:
            os.environ["HOME"] = pwd.getpwuid(self.uid).pw_dir
        except KeyError:
            os.environ["HOME"] = "/"
        unlock_memory()
        os.setgroups(self.groups)
        os.setgid(self.gid)
        os.setuid(self.uid)
        harden()  # A change of user resets the protection from debuggers.

    @contextmanager
    def assumed(self) -> Iterator[None]:
        """Runs the block as this user. Unless that is the current one, the process must have started as root.

        Root stays the saved user id, which a program that the block starts doesn't inherit (execve(2)).
        """
        before = self.current()
        if before == self:
            yield
            return
        self._become()
        try:
            yield
        finally:
            before._become()

    def _become(self) -> None:
        os.setresuid(0, 0, 0)
        unlock_memory()
        os.setgroups(self.groups)
        os.setresgid(self.gid, self.gid, self.gid)
        os.setresuid(self.uid, self.uid, 0)
        harden()  # A change of user resets the protection from debuggers.


def editor_of(path: Path) -> Identity | None:
    """If this process is root, returns the first other user who owns a part of the path, and so controls its content.

    The user who called `sudo` counts as root.
    """
    if os.geteuid() != 0:
        return None
    trusted = ("0", os.environ.get("SUDO_UID"))
    return next((Identity.of_owner(entry) for entry in path_entries(path) if str(entry.st_uid) not in trusted), None)


def as_editor(path: Path) -> AbstractContextManager[None]:
    """Runs the block as `editor_of` the path, if there is one."""
    editor = editor_of(path)
    return nullcontext() if editor is None else editor.assumed()


def become_editor(path: Path) -> None:
    """Permanently becomes `editor_of` the path, if there is one. Raises CommandFailed."""
    if (editor := editor_of(path)) is not None:
        _become_reader(editor, path)


def become_service_user(config: Path) -> bool:
    """If this process is root and a service's user owns a part of the path, permanently becomes that user. Returns
    whether it did.

    A compromised node could otherwise name a seal program, a module or a directory for root to use. Files of other
    users, such as one that is mounted into a container, are trusted. Raises CommandFailed.
    """
    if os.geteuid() == 0:
        ids = service_user_ids()
        if owned := next((entry for entry in path_entries(config) if entry.st_uid in ids), None):
            _become_reader(Identity.of_owner(owned), config)
            return True
    return False


@contextmanager
def without_root(config: Path) -> Iterator[None]:
    """Calls `become_service_user`. If that user is denied a file in the block, adds a hint to the error."""
    is_dropped = become_service_user(config)
    try:
        yield
    except (CommandFailed, PermissionError) as error:
        if not is_dropped or os.strerror(errno.EACCES) not in str(error):
            raise
        failure = error if isinstance(error, CommandFailed) else CommandFailed(reason(error))
        cause = f"the command runs as user {os.getuid()}, who owns a part of {config}"
        failure.hint = "; ".join(filter(None, (f"{cause}, so name files that this user can use", failure.hint)))
        raise failure from None


def _become_reader(user: Identity, path: Path) -> None:
    exists = os.path.lexists(path)
    user.become_permanently()
    if exists and not os.access(path, os.R_OK):
        raise CommandFailed(
            f"user {user.uid} owns a part of {path}, so this command runs as that user, who can't read it",
            hint="give the directories above it to root, or the file to that user",
        )
