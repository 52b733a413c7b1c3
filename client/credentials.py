"""Access keys, and the providers from which a client gets and renews them (docs/start/credentials.md).

A provider holds only settings, so clients, regions and forked processes can share one. `renewal.py` runs it.
"""

import base64
import json
import math
import os
import re
import socket
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context
from dataclasses import KW_ONLY, dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, Self

from keycluster.client.errors import CredentialsUnavailable, KmsError, NodesUnreachable
from keycluster.client.redaction import SecretText, hides_locals
from keycluster.cluster.backoff import Backoff
from keycluster.host.dialling.threads import start_helper
from keycluster.host.files import FileTooLong, read_file
from keycluster.host.text import read_text

if TYPE_CHECKING:
    from keycluster.client.sts import StsOperations
    from keycluster.cluster.wire import sts as wire


SESSION_SECONDS: Final = 3_600
RENEWED_SHARE: Final = 2 / 3
"""The share of a session's duration after which it is renewed. The shortest session then has five minutes left, which
covers a write's retries."""
TOKEN_FILE_BYTES_MAX: Final = 65_536
BOTOCORE_SECONDS_MIN: Final = 30.0
BOTOCORE_SECONDS_MAX: Final = 3_840.0
BOTOCORE_STATIC_SECONDS: Final = 300.0
POLL_SECONDS_MIN: Final = 0.001
POLL_SECONDS_MAX: Final = 0.05
THREADS_MAX: Final = 1_024
"""The limit on a process's blocked reads. A source that hangs, such as a dead mount, adds one at each renewal."""
_THREAD_NAME: Final = "keycluster credentials"
_SESSION_NAME_CLAIM: Final = "https://aws.amazon.com/role_session_name"


@dataclass(frozen=True)
class Credentials:
    """An access key. The secret never leaves the process: the login only proves that the client knows it."""

    access_key_id: str
    secret_access_key: str

    @classmethod
    def from_provider(cls, provider: CredentialProvider) -> Self:
        """Returns a placeholder with empty fields, for `Endpoints`. A client gets its access keys from the provider."""
        return cls("", "").renewed_by(provider)

    def renewed_by(self, provider: CredentialProvider) -> Self:
        """Returns this access key, which a client uses until the provider has another."""
        renewed = type(self)(self.access_key_id, self.secret_access_key)
        # Not a field: `dataclasses.replace` must drop it, or an explicit access key would give way to the provider's.
        vars(renewed)["_following"] = Following(provider, provider._as_first_read())
        return renewed

    @property
    def provider(self) -> CredentialProvider | None:
        """The source of this access key's successors, or None if it is never renewed."""
        return None if self._following is None else self._following.provider

    @property
    def _following(self) -> Following | None:
        return vars(self).get("_following")

    def __repr__(self) -> str:
        return f"Credentials({self.access_key_id or self.provider})"


@dataclass(frozen=True, slots=True)
class FetchedCredentials:
    """The result of `CredentialProvider.fetch`."""

    credentials: Credentials
    renew_after: float
    """The seconds after which the client fetches again. The access key should stay valid for two minutes longer."""


StsClients = Callable[[Credentials | None], "StsOperations"]


class CredentialProvider(ABC):
    """A source of access keys. Subclass it to read them from a secret store, for example."""

    @abstractmethod
    async def fetch(self, sts: StsClients) -> FetchedCredentials:
        """Returns the current access key. Called when renewal is due, and when the region rejects the previous key.

        It runs on the client's event loop, so it must not block. `sts(credentials)` returns the region's STS operations
        for that access key, or for a caller without one. Raises `CredentialsUnavailable`.
        """

    async def _reload(self) -> Source:
        """Returns this provider with its endpoints file replaced by the source that the file describes now."""
        return self

    def _as_first_read(self) -> Source | None:
        """Like `_reload`, with the file as `read_endpoints` saw it. Returns None if nothing has read it."""
        return self


Source = Credentials | CredentialProvider


@dataclass(slots=True)
class Following:
    """The newest knowledge of a provider's endpoints file. Forked and later clients of the same `Endpoints` start from
    it, so that they don't return to credentials that the file has replaced."""

    provider: CredentialProvider
    source: Source | None
    """The last content that worked."""
    file: Path | None = None
    """The file from which `read_endpoints` has taken `first_nodes`."""
    first_nodes: tuple[object, ...] = ()
    """Only for comparison with `Endpoints.nodes`, which differ if the program has chosen its own."""


async def reloaded(source: Source) -> Source:
    """Reads the source's endpoints file, if it has one. Raises `CredentialsUnavailable`."""
    provider = source.provider if isinstance(source, Credentials) else source
    return source if provider is None else await provider._reload()


def as_first_read(source: Source) -> Source | None:
    provider = source.provider if isinstance(source, Credentials) else source
    return source if provider is None else provider._as_first_read()


async def fetch_from(source: Source, sts: StsClients) -> FetchedCredentials:
    if isinstance(source, CredentialProvider):
        return await source.fetch(sts)
    return FetchedCredentials(source, math.inf) if source.provider is None else await source.provider.fetch(sts)


@dataclass(frozen=True)
class AssumeRole(CredentialProvider):
    """Assumes a role, and does so again before each session expires."""

    role_arn: str
    _: KW_ONLY
    source: Credentials | CredentialProvider | None = None
    """The caller of AssumeRole. `read_endpoints` and `from_endpoints` default to the file's credentials."""
    session_name: str | None = None
    """The name in audit records. The default is this machine's host name."""
    duration_seconds: int = SESSION_SECONDS
    external_id: str | None = None
    policy: str | None = None
    """A session policy, which limits the role's permissions."""

    def __repr__(self) -> str:
        return f"AssumeRole({self.role_arn!r})"

    async def _reload(self) -> Source:
        return self if self.source is None else replace(self, source=await reloaded(self.source))

    def _as_first_read(self) -> Source | None:
        source = None if self.source is None else as_first_read(self.source)
        return None if source is None else replace(self, source=source)

    async def fetch(self, sts: StsClients) -> FetchedCredentials:
        if self.source is None:
            raise CredentialsUnavailable(f"{self!r} needs a `source`: the credentials with which to assume the role")
        caller = (await fetch_from(self.source, sts)).credentials
        try:
            response = await sts(caller).assume_role(
                role_arn=self.role_arn,
                role_session_name=self.session_name or _host_name(),
                duration_seconds=self.duration_seconds,
                external_id=self.external_id,
                policy=self.policy,
            )
        except KmsError as error:
            raise _refused(error, self.role_arn) from error
        return _session(response.credentials, self.duration_seconds)


@dataclass(frozen=True)
class WebIdentity(CredentialProvider):
    """Assumes a role with the identity token in a file, which is read again for each session. Needs no access key."""

    role_arn: str
    token_file: str | os.PathLike[str]
    _: KW_ONLY
    session_name: str | None = None
    """The name in audit records. The default is the token's claim for it, or else this machine's host name."""
    duration_seconds: int = SESSION_SECONDS
    policy: str | None = None
    """A session policy, which limits the role's permissions."""

    def __post_init__(self) -> None:
        vars(self)["token_file"] = Path(self.token_file).absolute()  # The program may change its directory.

    def __repr__(self) -> str:
        return f"WebIdentity({self.role_arn!r})"

    async def fetch(self, sts: StsClients) -> FetchedCredentials:
        token = await in_thread(self._read_token)
        try:
            response = await sts(None).assume_role_with_web_identity(
                role_arn=self.role_arn,
                web_identity_token=token,
                role_session_name=self.session_name or (None if _names_session(token) else _host_name()),
                duration_seconds=self.duration_seconds,
                policy=self.policy,
            )
        except KmsError as error:
            raise _refused(error, f"{self.role_arn} with the token in {self.token_file}") from error
        return _session(response.credentials, self.duration_seconds)

    @hides_locals
    def _read_token(self) -> str:
        try:
            token = read_text(read_file(self.token_file, TOKEN_FILE_BYTES_MAX)).strip()
        except ValueError, FileTooLong:
            token = ""
        except OSError as error:
            raise CredentialsUnavailable(f"the token file {self.token_file} can't be read: {error.strerror}") from None
        # Checked here, so that a private key that is named by mistake doesn't leave the machine.
        if not re.fullmatch(r"[\w=-]{1,20000}(\.[\w=-]{0,20000}){2}", token):
            raise CredentialsUnavailable(f"{self.token_file} holds no JSON Web Token of up to 20,000 characters")
        return SecretText(token)


@dataclass(frozen=True, slots=True)
class BotocoreChain(CredentialProvider):
    """Finds credentials as boto3 does: in variables, profiles, `credential_process` and so on. Needs botocore."""

    profile: str | None = None

    async def fetch(self, sts: StsClients) -> FetchedCredentials:  # botocore has its own STS client.
        return await in_thread(self._resolve)

    @hides_locals
    def _resolve(self) -> FetchedCredentials:
        try:
            from botocore import exceptions  # noqa: PLC0415  # Optional.
            from botocore.session import Session  # noqa: PLC0415
        except ImportError:
            raise CredentialsUnavailable("botocore isn't installed: install Keycluster with the extra `aws`") from None
        try:
            # A new session each time, because one would cache a rotated access key or a revoked role session.
            found = Session(profile=self.profile).get_credentials()
            key = None if found is None else found.get_frozen_credentials()
        except (exceptions.BotoCoreError, exceptions.ClientError, OSError) as error:
            is_outage = isinstance(error, exceptions.ConnectionError | exceptions.HTTPClientError)
            if isinstance(error, exceptions.ClientError):
                status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
                is_outage = status >= 500 or error.response.get("Error", {}).get("Code") == "Throttling"
            kind = NodesUnreachable if is_outage else CredentialsUnavailable
            raise kind(f"botocore can't get credentials: {error}") from None
        if key is None:
            raise CredentialsUnavailable("botocore has found no credentials")
        seconds = BOTOCORE_STATIC_SECONDS
        if hasattr(found, "refresh_needed"):  # The only public way to learn the expiry.
            seconds = BOTOCORE_SECONDS_MAX
            while seconds > BOTOCORE_SECONDS_MIN and found.refresh_needed(seconds / RENEWED_SHARE):
                seconds /= 2
        return FetchedCredentials(Credentials(key.access_key, key.secret_key), seconds)


async def in_thread[T](work: Callable[[], T]) -> T:
    """Runs blocking work off the event loop. If the caller is cancelled, the thread finishes on its own.

    On asyncio, anyio's threads would keep the process from exiting while the work hangs. Polling works on every event
    loop, and leaves the thread no reference to one that may have closed.
    """
    import anyio  # noqa: PLC0415  # Commands that only read an endpoints file shouldn't wait for it.

    result, backoff = Future[T](), Backoff(first_s=POLL_SECONDS_MIN, longest_s=POLL_SECONDS_MAX)

    def run() -> None:
        try:
            result.set_result(work())
        except BaseException as error:  # noqa: BLE001  # Raised again in the caller.
            result.set_exception(error)

    if sum(thread.name == _THREAD_NAME for thread in threading.enumerate()) >= THREADS_MAX:
        raise CredentialsUnavailable(f"{THREADS_MAX} earlier reads of credentials are still waiting")
    start_helper(partial(copy_context().run, run), _THREAD_NAME)
    while not result.done():  # noqa: ASYNC110
        await anyio.sleep(backoff.take())
    return result.result()


def _session(given: wire.Credentials, seconds: int) -> FetchedCredentials:
    """Counts from the duration and not from the expiry, so this machine's date doesn't matter."""
    return FetchedCredentials(Credentials(given.access_key_id, given.secret_access_key), seconds * RENEWED_SHARE)


def _refused(error: KmsError, role: str) -> CredentialsUnavailable:
    return CredentialsUnavailable(f"can't assume {role}: {error.code}: {error.message}")


def _host_name() -> str:
    """Returns the host name as a valid session name."""
    return re.sub(r"[^\w+=,.@-]", "-", socket.gethostname(), flags=re.ASCII)[:64].ljust(2, "-")


def _names_session(token: str) -> bool:
    """Whether an unverified token has the claim that names its session."""
    try:
        claims = json.loads(base64.urlsafe_b64decode(token.split(".")[1] + "=="))
    except ValueError, RecursionError:
        return False
    return isinstance(claims, dict) and bool(claims.get(_SESSION_NAME_CLAIM))
