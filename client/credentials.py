"""Access keys, and the providers from which a client gets and renews them (docs/keys/python.md).

A provider holds only settings, so clients, regions and forked processes can share one. `renewal.py` runs it.
"""

import base64
import json
import math
import os
import re
import socket
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context
from dataclasses import KW_ONLY, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final, Self, override

from msgspec import Struct
lazy import anyio

from keycluster.client.errors import CredentialsUnavailable, KmsError, NodesUnreachable
from keycluster.client.redaction import SecretBytes, SecretText, hides_locals
from keycluster.cluster.backoff import Backoff
from keycluster.host.dialling.threads import start_helper
from keycluster.host.files import FileTooLong, read_file
from keycluster.host.text import read_text
lazy from keycluster.client.certificate_files import FilesIncomplete, prove
lazy from keycluster.client.native_calls import NativeCalls
lazy from keycluster.client.rolesanywhere import RolesAnywhereOperations
lazy from keycluster.client.sts import StsOperations
lazy from keycluster.cluster.wire import sts as wire
lazy from keycluster.cluster.wire.rolesanywhere import CertificateProof, CreateSessionRequest, CreateSessionResponse

SESSION_SECONDS: Final = 3_600
RENEWED_SHARE: Final = 2 / 3
"""The share of a session's duration after which it is renewed. The shortest session then has five minutes left, which
covers a write's retries."""
TOKEN_FILE_BYTES_MAX: Final = 65_536
REREAD_PAUSES_S: Final = (0.1, 0.2, 0.4, 0.8)
"""The pauses between reads of a certificate's files, while a renewal may have replaced only some of them."""
BOTOCORE_SECONDS_MIN: Final = 30.0
BOTOCORE_SECONDS_MAX: Final = 3_840.0
BOTOCORE_STATIC_SECONDS: Final = 300.0
POLL_SECONDS_MIN: Final = 0.001
POLL_SECONDS_MAX: Final = 0.05
THREADS_MAX: Final = 1_024
"""The limit on a process's blocked reads. A source that hangs, such as a dead mount, adds one at each renewal."""
SESSION_NAME_CLAIM: Final = "https://aws.amazon.com/role_session_name"
TOKEN_PATTERN: Final = r"[\w=-]{1,20000}(\.[\w=-]{0,20000}){2}"  # noqa: S105
_THREAD_NAME: Final = "keycluster credentials"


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

    @override
    def __repr__(self) -> str:
        return f"Credentials({self.access_key_id or self.provider})"


@dataclass(frozen=True, slots=True)
class FetchedCredentials:
    """The result of `CredentialProvider.fetch`."""

    credentials: Credentials
    renew_after: float
    """The seconds after which the client fetches again. The access key should stay valid for two minutes longer."""


StsClients = Callable[[Credentials | None], "StsOperations"]


class FetchContext(Struct):
    """The `StsClients` that a client passes to `fetch`. It has more for a provider that keeps sessions on disk."""

    sts: StsClients
    identity: Callable[[], str]
    """See `Region.identity`."""
    rejected_key: str = ""
    """The id of the last access key that the region has rejected."""
    cached_key: str = ""
    """Set by the provider. If the region rejects this access key, the client fetches again at once."""
    unix_seconds: Callable[[], float] = time.time
    """See `ClientEnvironment`."""

    def __call__(self, caller: Credentials | None) -> StsOperations:
        return self.sts(caller)


class CredentialProvider(ABC):
    """A source of access keys. Subclass it to read them from a secret store, for example.

    Its `fetch` returns `FetchedCredentials`. Plain `Credentials` are never replaced, so for an `Endpoints` that you
    construct, wrap a provider in `Credentials.from_provider`. Each failover region renews its own credentials.

    - A session is renewed in the background after about two thirds of its duration. If that fails, the client keeps the
      session, logs a warning to `keycluster.client.renewal`, and retries about every 10 s.
    - A new access key is used only once a node has accepted it, so a half-written or wrong endpoints file breaks no
      running client. Until the file works again, the client renews from its last content that did.
    - When a client opens, it first tries the credentials in the endpoints file. Calls wait for that attempt for at most
      5 s, or half of their timeout.
    - Calls in flight finish with the old access key. A call that is rejected because its access key has expired or was
      revoked is repeated with a new one.
    - A write is never executed twice. If an attempt gets no response and the access key is then revoked, the client
      can't find out whether the write took effect, and raises `DeadlineExceeded`.
    - If the client can't get any credentials, a call raises `CredentialsUnavailable` with the cause. If the region has
      rejected its access key and no new one is available, the cause is a note on the region's error.
    """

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


class Following(Struct):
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

    @override
    def __repr__(self) -> str:
        return f"AssumeRole({self.role_arn!r})"

    @override
    async def _reload(self) -> Source:
        return self if self.source is None else replace(self, source=await reloaded(self.source))

    @override
    def _as_first_read(self) -> Source | None:
        source = None if self.source is None else as_first_read(self.source)
        return None if source is None else replace(self, source=source)

    @override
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

    @override
    def __repr__(self) -> str:
        return f"WebIdentity({self.role_arn!r})"

    @override
    async def fetch(self, sts: StsClients) -> FetchedCredentials:
        token = await in_thread(partial(_read_token, self.token_file))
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


@dataclass(frozen=True)
class CertificateLogin(CredentialProvider):
    """Assumes a role with an X.509 certificate, through IAM Roles Anywhere. Needs no access key.

    The files are PEM or DER, and are read again for each session. `certificate_file` may also have the chain.

    If the certificate and the key don't match, as in the middle of their renewal, a login waits 1.5 s for them. After
    that, a running client keeps its session and tries again later.
    """

    role_arn: str
    certificate_file: str | os.PathLike[str]
    _: KW_ONLY
    trust_anchor_arn: str
    profile_arn: str
    private_key_file: str | os.PathLike[str] | None = None
    """An unencrypted RSA or ECDSA key. The default is `certificate_file`."""
    intermediates_file: str | os.PathLike[str] | None = None
    session_name: str | None = None
    """Only if the profile accepts one. The default is the certificate's serial number."""
    duration_seconds: int = SESSION_SECONDS
    """The profile may shorten it."""

    def __post_init__(self) -> None:
        for name in ("certificate_file", "private_key_file", "intermediates_file"):
            if file := getattr(self, name):
                vars(self)[name] = Path(file).absolute()  # The program may change its directory.

    @override
    def __repr__(self) -> str:
        return f"CertificateLogin({self.role_arn!r})"

    @override
    async def fetch(self, sts: StsClients) -> FetchedCredentials:
        response = await self.create_session(sts)
        return _session(response.credentials, response.seconds)

    async def create_session(self, sts: StsClients) -> CreateSessionResponse:
        """Like `fetch`, but returns the whole response, which has the session token for AWS's SDKs."""
        request = CreateSessionRequest(
            trust_anchor_arn=self.trust_anchor_arn,
            profile_arn=self.profile_arn,
            role_arn=self.role_arn,
            duration_seconds=self.duration_seconds,
            role_session_name=self.session_name,
        )
        proof = await self._proof(request, sts.unix_seconds if isinstance(sts, FetchContext) else time.time)
        try:
            return await RolesAnywhereOperations(sts(None)).create_session(
                trust_anchor_arn=request.trust_anchor_arn,
                profile_arn=request.profile_arn,
                role_arn=request.role_arn,
                duration_seconds=request.duration_seconds,
                role_session_name=request.role_session_name,
                certificate_proof=proof,
            )
        except KmsError as error:
            raise _refused(error, f"{self.role_arn} with the certificate in {self.certificate_file}") from error

    async def _proof(self, request: CreateSessionRequest, unix_seconds: Callable[[], float]) -> CertificateProof:
        def sign() -> CertificateProof:  # Importing `cryptography` blocks too.
            return prove(
                request,
                int(unix_seconds()),
                certificate_file=Path(self.certificate_file),
                key_file=Path(self.private_key_file or self.certificate_file),
                intermediates_file=Path(self.intermediates_file) if self.intermediates_file else None,
            )

        for pause in REREAD_PAUSES_S:
            try:
                return await in_thread(sign)
            except FilesIncomplete:
                await anyio.sleep(pause)
        return await in_thread(sign)


@dataclass(frozen=True)
class OperatorToken(CredentialProvider):
    """Starts operator's sessions with the identity token in a file, which is read again for each session."""

    scope: str
    token_file: Path
    login_secret: SecretBytes = field(compare=False)
    """The same for all sessions, so that officers' approvals outlast a renewal."""

    @override
    def __repr__(self) -> str:
        return f"OperatorToken({self.scope!r})"

    @override
    async def fetch(self, sts: StsClients) -> FetchedCredentials:
        token = await in_thread(partial(_read_token, self.token_file))
        try:
            started = await NativeCalls(sts(None)).start_operator_session(
                web_identity_token=token, scope=self.scope, login_secret=self.login_secret
            )
        except KmsError as error:
            wanted = f"the scope {self.scope} with the token in {self.token_file}"
            raise CredentialsUnavailable(f"can't get {wanted}: {error.code}: {error.message}") from error
        key = Credentials(started.access_key_id, started.secret_access_key)
        return FetchedCredentials(key, started.seconds * RENEWED_SHARE)


@hides_locals
def _read_token(file: str | os.PathLike[str]) -> str:
    try:
        token = read_text(read_file(file, TOKEN_FILE_BYTES_MAX)).strip()
    except ValueError, FileTooLong:
        token = ""
    except OSError as error:
        raise CredentialsUnavailable(f"the token file {file} can't be read: {error.strerror}") from None
    # Checked here, so that a private key that is named by mistake doesn't leave the machine.
    if not re.fullmatch(TOKEN_PATTERN, token):
        raise CredentialsUnavailable(f"{file} holds no JSON Web Token of up to 20,000 characters")
    return SecretText(token)


@dataclass(frozen=True, slots=True)
class BotocoreChain(CredentialProvider):
    """Finds credentials as boto3 does: in variables, profiles, `credential_process` and so on. Needs botocore."""

    profile: str | None = None

    @override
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
    return valid_session_name(socket.gethostname())


def valid_session_name(name: str) -> str:
    return re.sub(r"[^\w+=,.@-]", "-", name, flags=re.ASCII)[:64].ljust(2, "-")


def _names_session(token: str) -> bool:
    """Whether an unverified token has the claim that names its session."""
    try:
        claims = json.loads(base64.urlsafe_b64decode(token.split(".")[1]))
    except ValueError, RecursionError:
        return False
    return isinstance(claims, dict) and bool(claims.get(SESSION_NAME_CLAIM))
