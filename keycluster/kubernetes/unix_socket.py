"""Creates the KMS plugin's Unix socket. Its file permissions are the plugin's only access control.

So abstract sockets, which have no permissions, are refused, and so are directories that every user can write to. Only a
stale socket is replaced. If the socket is removed, the plugin creates it again within a second, or exits with status 1.
"""

import fcntl
import os
import socket
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import trio

from keycluster.kubernetes.errors import SetupError

PATH_BYTES_MAX: Final = 107  # `sun_path` on Linux, without the final NUL.
CONNECT_S_MAX: Final = 1.0
POLL_S: Final = 1.0


@contextmanager
def listening_socket(path: Path, *, group: int | None) -> Iterator[socket.socket]:
    """Listens at `path`, and removes the socket afterwards. Raises SetupError.

    Only this user and `group` can connect. A stale socket is replaced, but no socket in use and no other file.
    """
    if len(os.fsencode(path)) > PATH_BYTES_MAX:
        raise SetupError(f"{path}: a socket's path can have at most {PATH_BYTES_MAX} bytes")
    with socket.socket(socket.AF_UNIX) as listening:
        try:
            with _locked_directory(path.parent):
                _remove_stale(path)
                listening.bind(str(path))
                # Nobody can connect before `listen`, so the umask doesn't matter.
                os.chown(path, -1, -1 if group is None else group)
                os.chmod(path, 0o600 if group is None else 0o660)
                listening.listen()
                own = path.lstat()
        except OSError as error:
            raise SetupError(f"can't listen at {path}: {error.strerror or error}") from None
        try:
            yield listening
        finally:
            with suppress(OSError):
                if os.path.samestat(own, path.lstat()):  # Another plugin may have replaced it.
                    path.unlink()


async def until_removed(path: Path) -> None:
    """Returns once the file that is at `path` now isn't any more. No client can reach a socket after that."""
    with suppress(OSError):
        own = await trio.to_thread.run_sync(path.lstat)
        while os.path.samestat(own, await trio.to_thread.run_sync(path.lstat)):  # noqa: ASYNC110
            await trio.sleep(POLL_S)


@contextmanager
def _locked_directory(directory: Path) -> Iterator[None]:
    """Keeps two plugins that start together from removing each other's socket as stale."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        if os.fstat(descriptor).st_mode & stat.S_IWOTH:
            raise SetupError(
                f"every user can write to {directory}, and could put their own socket there to receive data keys",
                hint="use a directory that only the plugin's user can write to",
            )
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise SetupError(f"another process has locked {directory}: try again") from None
        yield
    finally:
        os.close(descriptor)


def _remove_stale(path: Path) -> None:
    if not os.path.lexists(path):
        return
    if not stat.S_ISSOCK(path.lstat().st_mode):
        raise SetupError(f"{path} exists and is not a socket")
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(CONNECT_S_MAX)
        try:
            probe.connect(str(path))
        except ConnectionRefusedError:
            path.unlink()
            return
    raise SetupError(f"another process is listening at {path}")
