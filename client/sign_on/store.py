"""A login's file in the user's state directory, and its locks. All calls block, and raise `CredentialsUnavailable`.

The file is replaced atomically, so reading needs no lock. Each change holds the *write lock* in one thread from its
read to its write, so no cancellation can release the lock too early. The *renewal lock* only saves work: it lets one
process get a session for all.
"""

import hashlib
import os
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, Self, override

import msgspec

from keycluster.client import system
from keycluster.client.credentials import Credentials
from keycluster.client.errors import CredentialsUnavailable
from keycluster.client.redaction import hides_locals
from keycluster.client.sign_on.oidc import WithSecrets
from keycluster.cluster.backoff import Backoff
from keycluster.host.dialling.clock import monotonic
from keycluster.host.files import BYTES_MAX, read_stream

LOCK_S_MAX: Final = 45.0
CLOCKS_DIFFER_S_MAX: Final = 5.0
REPLACE_ATTEMPTS: Final = 20
REPLACE_PAUSE_S: Final = 0.01
_ELSEWHERE: Final = "name a private directory in XDG_STATE_HOME"


class Moment(msgspec.Struct, frozen=True):
    """A reading of both clocks, from which other processes can count.

    The machine's clock starts again at each boot, and the date may be wrong or may jump. Only the time that has passed
    on each is used, and only if they agree on it.
    """

    machine: float
    date: float

    @classmethod
    def now(cls) -> Self:
        return cls(system.machine_seconds(), time.time())

    def age(self) -> float | None:
        """Returns the seconds since then, or None after a reboot or a jump of the date."""
        now = self.now()
        seconds = now.machine - self.machine
        return seconds if seconds >= 0 and abs(now.date - self.date - seconds) <= CLOCKS_DIFFER_S_MAX else None

    def is_within(self, seconds: float) -> bool:
        return (age := self.age()) is not None and age < seconds


class Choice(msgspec.Struct, frozen=True):
    """A role, or else an operator's scope. Without either, the only scope that the person has."""

    role_arn: str | None = None
    scope: str | None = None

    @override
    def __str__(self) -> str:
        if self.role_arn is not None:
            return f"the role {self.role_arn}"
        return "an operator's scope" if self.scope is None else f"the operator's scope {self.scope}"


class Session(WithSecrets, frozen=True, kw_only=True):
    access_key_id: str
    secret_access_key: str
    session_token: str = ""
    began: Moment
    seconds: float
    choice: Choice
    name: str
    account: str
    arn: str | None = None
    """The session's ARN, if it is a role's session."""
    binding: str | None = None
    """The name of the binding, if the session is an operator's."""

    @property
    def credentials(self) -> Credentials:
        return Credentials(self.access_key_id, self.secret_access_key)

    def seconds_left(self) -> float | None:
        """Returns None if only the region can tell."""
        age = self.began.age()
        return None if age is None else self.seconds - age

    @property
    def has_ended(self) -> bool:
        return (left := self.seconds_left()) is not None and left <= 0


class IdentityToken(WithSecrets, frozen=True):
    text: str
    received: Moment
    session_name: str


class StoredLogin(WithSecrets, frozen=True, kw_only=True):
    secret: bytes
    """Tells the region that an operator's sessions belong to one login."""
    subject: str
    scopes: tuple[str, ...]
    """The OAuth scopes that were requested."""
    refresh_token: str | None
    end_reason: str = ""
    """Why there is no refresh token."""
    is_redeeming: bool = False
    """Set while the provider may have replaced the refresh token with one that isn't in this file."""
    attempted: Moment | None = None
    """The start of the last renewal, unless it has succeeded."""
    unused_token: IdentityToken | None = None
    """Kept until it has started a session, so that retries during a region's outage don't load the provider."""
    session: Session | None = None
    """The latest one, whose choice the next one repeats."""
    earlier: tuple[Session, ...] = ()
    """Replaced sessions that may still be valid. A logout ends them too."""


class Lock:
    """A held lock. The system releases it if its process dies."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._close = weakref.finalize(self, os.close, descriptor)  # A cancelled task never gets its lock.
        self._close.atexit = False

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        with suppress(OSError):
            system.unlock(self._descriptor)  # Closing wouldn't do it while a forked child has the descriptor.
        self._close()


class LoginStore:
    def __init__(self, *key: str) -> None:
        """`key` has everything that decides where the login's tokens are sent."""
        name = hashlib.sha256(msgspec.json.encode(key)).hexdigest()[:32]
        try:
            self.path = system.state_directory() / "keycluster" / "logins" / f"{name}.json"
        except RuntimeError:
            raise CredentialsUnavailable(f"this user has no home directory for a login: {_ELSEWHERE}") from None

    @hides_locals
    def read(self) -> StoredLogin | None:
        """Returns None if there is no login. A damaged file counts as none, so that a new login replaces it."""
        with self._reporting(), suppress(FileNotFoundError, ValueError, RecursionError), self.path.open("rb") as file:
            if not system.is_private(os.fstat(file.fileno())):
                raise CredentialsUnavailable(
                    f"{self.path} isn't private to this user: run `chmod 600` on it, and then `keycluster logout`"
                )
            return msgspec.json.decode(read_stream(file, BYTES_MAX), type=StoredLogin)
        return None

    @hides_locals
    def write(self, login: StoredLogin) -> None:
        """Needs the write lock."""
        with self._reporting():
            new = self._new_file()
            with open(self._create(new), "wb") as file:
                file.write(msgspec.json.encode(login))
                file.flush()
                os.fsync(file.fileno())
            _retrying(lambda: os.replace(new, self.path))
            system.sync_directory(self.path.parent)

    def check_writable(self) -> None:
        """Lets a login fail before the person signs on."""
        with self.write_lock(), self._reporting():
            os.close(self._create(self._new_file()))
            self._new_file().unlink()

    def delete(self) -> None:
        """Needs the write lock. The empty lock files stay, because other processes may be waiting for them."""
        with self._reporting():
            self._new_file().unlink(missing_ok=True)
            _retrying(lambda: self.path.unlink(missing_ok=True))
            system.sync_directory(self.path.parent)

    def write_lock(self) -> Lock:
        deadline, backoff = monotonic() + LOCK_S_MAX, Backoff(first_s=0.002, longest_s=0.05)
        while (lock := self._try_lock(".write-lock")) is None:
            if monotonic() > deadline:
                raise self.locked_too_long()
            time.sleep(backoff.take())
        return lock

    def try_renewal_lock(self) -> Lock | None:
        return self._try_lock(".renewal-lock")

    def locked_too_long(self) -> CredentialsUnavailable:
        return CredentialsUnavailable(f"another process has locked {self.path} for {LOCK_S_MAX:.0f} s: is it stopped?")

    def _try_lock(self, suffix: str) -> Lock | None:
        with self._reporting():
            self._make_directory()
            descriptor = system.open_binary(self.path.with_suffix(suffix), os.O_RDWR | os.O_CREAT, 0o600)
            lock = Lock(descriptor)
            return lock if system.try_lock(descriptor) else None

    def _make_directory(self) -> None:
        directory = self.path.parent
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not system.is_private(directory.stat()):
            raise CredentialsUnavailable(
                f"{directory} isn't private to this user, so it gets no secret: run `chmod 700` on it, or {_ELSEWHERE}"
            )

    def _new_file(self) -> Path:
        return self.path.with_suffix(".new")

    def _create(self, path: Path) -> int:
        path.unlink(missing_ok=True)  # A crash may have left it.
        descriptor = system.open_binary(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        if not system.is_private(os.fstat(descriptor)):  # The file system ignores modes.
            os.close(descriptor)
            raise CredentialsUnavailable(f"others could read {path}, so it gets no secret: {_ELSEWHERE}")
        return descriptor

    @contextmanager
    def _reporting(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            why = f"{error.filename or self.path}: {error.strerror}"
            raise CredentialsUnavailable(f"the login's file can't be used: {why}") from None


def _retrying(change: Callable[[], None]) -> None:
    """On Windows, a file can't be replaced or deleted while another process reads it."""
    for _ in range(REPLACE_ATTEMPTS):
        with suppress(PermissionError):
            return change()
        time.sleep(REPLACE_PAUSE_S)
    return change()
