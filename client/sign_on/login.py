"""A person's login at one region. Any number of processes share it through its file (`store.py`).

A renewal has two steps: redeem the refresh token for an identity token, and start a session with that. Providers that
rotate refresh tokens end the whole login if one is used twice. So the first step holds the write lock, and saves the
new refresh token before anything else can fail.

Commands that run at the same time share one renewal. If a process is killed while the provider replaces the refresh
token, the next one tries the old token, and the person logs in again if the provider refuses it. After Ctrl-C or a
timeout, a command waits up to 12 s to save the new token. A session is renewed early after the machine restarts or its
date jumps, so a wrong date matters only to TLS certificates and to AWS's signatures.
"""

import atexit
import logging
import os
import secrets
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

import anyio
from msgspec.structs import replace

from keycluster.client import errors, system
from keycluster.client.credentials import RENEWED_SHARE, SESSION_SECONDS, FetchContext, FetchedCredentials, in_thread
from keycluster.client.native_calls import NativeCalls
from keycluster.client.redaction import SecretBytes, SecretText, hides_locals
from keycluster.client.sign_on.oidc import OidcClient, Refused, Tokens
from keycluster.client.sign_on.settings import LoginSettings
from keycluster.client.sign_on.store import (
    LOCK_S_MAX,
    Choice,
    IdentityToken,
    Lock,
    LoginStore,
    Moment,
    Session,
    StoredLogin,
)
from keycluster.client.sign_on.web import REQUEST_S_MAX, Route, SignOnFailed
from keycluster.cluster.backoff import Backoff
from keycluster.host.dialling.proxy import ProxyMalformed, configured_proxy
from keycluster.host.dialling.trust import trusting

SECRET_BYTES: Final = 32
FRESH_TOKEN_S: Final = 60.0
"""The time for which an unused identity token may start a session, if a refresh token could replace it."""
LAST_TOKEN_S: Final = 300.0
"""The same without a refresh token. It leaves time to correct a choice."""
RETRY_S: Final = 30.0
"""The pause after a failed renewal while the session still works, so that not every command waits for the provider."""
USABLE_S_MIN: Final = 30.0
"""With less time left, a command waits for the renewal."""
NEWER_TOKEN_PAUSES_S: Final = (1.0, 2.0)
"""The pauses before an operator's refused identity token is replaced. The provider's clock may be a little behind."""
EARLIER_SESSIONS_MAX: Final = 64
EXIT_S_MAX: Final = REQUEST_S_MAX + 2

log = logging.getLogger("keycluster.client.renewal")


class SignOnNeeded(errors.CredentialsUnavailable):
    """Only a new sign-on helps."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"{reason}: run `keycluster login`")


class Login:
    """Its methods raise `CredentialsUnavailable`, and the client's errors if the region can't be reached."""

    def __init__(self, settings: LoginSettings, region: FetchContext) -> None:
        self.settings = settings
        self._region = region
        # A file from somebody else that differs in any of these could receive the tokens, so it gets another login.
        self.store = LoginStore(region.identity(), settings.issuer, settings.client_id, settings.ca_certificates)

    def oidc_client(self) -> OidcClient:
        """Blocking. Raises `SignOnFailed`."""
        try:
            tls, proxy = trusting(certificates=self.settings.ca_certificates), configured_proxy(os.environ)
        except ProxyMalformed as error:
            raise SignOnFailed(str(error)) from None
        except ssl.SSLError, TypeError, ValueError:
            raise SignOnFailed("`ca_certificates` in the endpoints file's `login` has no certificate") from None
        source = "the endpoints file: see `keycluster endpoints export --oidc-ca`"
        return OidcClient(self.settings.issuer, self.settings.client_id, Route(tls, source, proxy))

    # Using the login.

    async def fetch(self) -> FetchedCredentials:
        session = await self.current_session()
        left = session.seconds_left() or 0.0
        until_due = left - session.seconds * (1 - RENEWED_SHARE)
        self._region.cached_key = session.access_key_id
        return FetchedCredentials(session.credentials, until_due if until_due > 0 else min(RETRY_S, left or RETRY_S))

    async def is_due(self) -> bool:
        return not self._needs_no_renewal(*await self._read_chosen())

    async def current_session(self) -> Session:
        """Renews the session if that is due. If renewal fails, returns the old one while it may still work."""
        deadline, backoff = anyio.current_time() + LOCK_S_MAX, Backoff(first_s=0.01, longest_s=0.1)
        lock = None
        while lock is None:
            stored, session = await self._read_chosen()
            if self._needs_no_renewal(stored, session):
                return session
            if (lock := await in_thread(self.store.try_renewal_lock)) is None:
                if self._is_usable(session):  # Another process is renewing it.
                    return session
                await self._pause(deadline, backoff)
        with lock:
            stored, session = await self._read_chosen()
            if self._needs_no_renewal(stored, session):
                return session
            try:
                return await self._start_session(session.choice)
            except errors.KeyclusterError as error:
                if session.has_ended or session.access_key_id == self._region.rejected_key:
                    raise
                if stored.refresh_token:  # Otherwise it was reported before, at the latest by `keycluster login`.
                    log.warning("the session still works, but can't be renewed: %s", error)
                return session

    async def _read_chosen(self) -> tuple[StoredLogin, Session]:
        stored = await in_thread(self._read)
        if stored.session is None:
            raise SignOnNeeded("the login has neither a role nor an operator's scope yet")
        return stored, stored.session

    def _read(self) -> StoredLogin:
        if (stored := self.store.read()) is None:
            raise SignOnNeeded(f"you aren't logged in to this region through {self.settings.issuer}")
        return stored

    def _needs_no_renewal(self, stored: StoredLogin, session: Session) -> bool:
        if session.access_key_id == self._region.rejected_key:
            return False
        has_just_failed = stored.attempted is not None and stored.attempted.is_within(RETRY_S)
        # Clients come back up to a tenth early, and would otherwise have to come a second time.
        is_young = session.began.is_within(session.seconds * RENEWED_SHARE * 0.9)
        return is_young or (has_just_failed and self._is_usable(session))

    def _is_usable(self, session: Session) -> bool:
        return session.access_key_id != self._region.rejected_key and (session.seconds_left() or 0) > USABLE_S_MIN

    async def _pause(self, deadline: float, backoff: Backoff) -> None:
        if anyio.current_time() > deadline:
            raise self.store.locked_too_long()
        await anyio.sleep(backoff.take())

    async def _renewal_lock(self) -> Lock:
        deadline, backoff = anyio.current_time() + LOCK_S_MAX, Backoff(first_s=0.01, longest_s=0.1)
        while (lock := await in_thread(self.store.try_renewal_lock)) is None:
            await self._pause(deadline, backoff)
        return lock

    # Beginning, changing and ending it.

    @hides_locals
    def begin(self, client: OidcClient, tokens: Tokens) -> None:
        """Stores a new sign-on in place of any other. `choose` must follow. Blocking. Raises `SignOnFailed` too."""
        claims = client.claims(tokens)
        with self.store.write_lock():
            before = self.store.read()
            login = StoredLogin(
                secret=secrets.token_bytes(SECRET_BYTES),
                subject=claims.sub,
                scopes=self.settings.scopes,
                refresh_token=tokens.refresh_token,
                end_reason="" if tokens.refresh_token else "the provider gives no refresh token",
                unused_token=IdentityToken(tokens.id_token or "", Moment.now(), claims.session_name),
                earlier=() if before is None else valid_sessions(before),
            )
            self.store.write(login)

    async def choose(self, choice: Choice) -> Session:
        """Starts a session that later ones repeat. If that fails, the previous choice stays."""
        with await self._renewal_lock():
            return await self._start_session(choice)

    async def remove(self) -> StoredLogin | None:
        """Deletes the file, and returns its last content. The caller ends the sessions and revokes the token."""

        @hides_locals
        def remove() -> StoredLogin | None:
            with self.store.write_lock():
                stored = self.store.read()
                self.store.delete()
                return stored

        with await self._renewal_lock():  # A session that is being started must be in the result.
            return await in_thread(remove)

    async def move_to(self, renewed: Login) -> None:
        """Hands the login to the same region under its renewed CA, unless there is one already.

        It isn't copied, because a refresh token must have one user.
        """

        @hides_locals
        def move() -> None:
            with self.store.write_lock(), renewed.store.write_lock():
                if (stored := self.store.read()) is not None and renewed.store.read() is None:
                    renewed.store.write(stored)
                    self.store.delete()

        if renewed.store.path != self.store.path:
            with await self._renewal_lock():
                await in_thread(move)

    # The two steps of a renewal.

    async def _start_session(self, choice: Choice) -> Session:
        """After a lock-out, the region refuses an operator's token that was issued before it, or in the same second."""
        for pause in NEWER_TOKEN_PAUSES_S if choice.role_arn is None else ():
            try:
                return await self._start_session_once(choice)
            except errors.CredentialsUnavailable as error:
                is_too_old = isinstance(error.__cause__, errors.ExpiredTokenException)
                if not is_too_old or not (await in_thread(self._read)).refresh_token:
                    raise
            await anyio.sleep(pause)
        return await self._start_session_once(choice)

    async def _start_session_once(self, choice: Choice) -> Session:
        stored, token = await in_thread(self._with_fresh_token)
        try:
            session = await self._exchange(stored, token, choice)
        except errors.KmsError as error:
            # The next attempt should have current claims, such as a group that was missing.
            if not error.retryable and stored.refresh_token:
                await in_thread(partial(self._update, stored, lambda now: replace(now, unused_token=None)))
            raise _refused(error, choice) from error

        def with_session(now: StoredLogin) -> StoredLogin:
            return replace(now, session=session, earlier=valid_sessions(now), unused_token=None, attempted=None)

        await in_thread(partial(self._update, stored, with_session))
        return session

    @hides_locals
    def _update(self, expected: StoredLogin, change: Callable[[StoredLogin], StoredLogin]) -> None:
        with self.store.write_lock():
            if (stored := self._read()).secret != expected.secret:
                raise errors.CredentialsUnavailable("another `keycluster login` has just replaced the login: try again")
            self.store.write(change(stored))

    @hides_locals
    def _with_fresh_token(self) -> tuple[StoredLogin, IdentityToken]:
        with self.store.write_lock():
            stored = self._read()
            token = stored.unused_token
            if token and token.received.is_within(FRESH_TOKEN_S if stored.refresh_token else LAST_TOKEN_S):
                return stored, token
            if not (refresh_token := stored.refresh_token):
                raise SignOnNeeded(f"a new session needs a new sign-on, because {stored.end_reason}")
            stored = replace(stored, attempted=Moment.now(), unused_token=None)
            self.store.write(stored)
            try:
                return self._redeem(stored, refresh_token)
            except SignOnFailed as error:
                reason = str(error)
        raise errors.CredentialsUnavailable(f"the login can't be renewed: {reason}")

    def _redeem(self, stored: StoredLogin, refresh_token: str) -> tuple[StoredLogin, IdentityToken]:
        """Needs the write lock.

        After a crash or a lost response, the provider may have replaced the token. It is sent again all the same: it
        may never have arrived, many providers allow a repetition for a while, and otherwise the login is lost anyway.
        """
        client = self.oidc_client()
        provider = client.discover()
        with _delaying_exit():
            self.store.write(replace(stored, is_redeeming=True))  # On a full disk, this fails while the token is good.
            try:
                tokens = client.redeem(provider, "refresh_token", refresh_token=refresh_token)
            except Refused as refusal:
                if refusal.code != "invalid_grant":
                    self.store.write(stored)
                    raise
                reason = f"the last renewal was interrupted, and {refusal}" if stored.is_redeeming else str(refusal)
                self.store.write(replace(stored, refresh_token=None, end_reason=reason, is_redeeming=False))
                raise SignOnNeeded(f"a new session needs a new sign-on, because {reason}") from None
            stored = replace(stored, refresh_token=tokens.refresh_token or refresh_token, is_redeeming=False)
            self.store.write(stored)
        if not tokens.id_token:  # OpenID Connect allows that.
            reason = "the provider gives no identity token for a refresh token"
            raise SignOnNeeded(f"a new session needs a new sign-on, because {reason}")
        claims = client.claims(tokens)
        if claims.sub != stored.subject:
            raise SignOnNeeded("the provider's new identity token is for another person")
        token = IdentityToken(tokens.id_token, Moment.now(), claims.session_name)
        self.store.write(replace(stored, unused_token=token))
        return stored, token

    async def _exchange(self, stored: StoredLogin, token: IdentityToken, choice: Choice) -> Session:
        began, sts = Moment.now(), self._region(None)
        if choice.role_arn is None:
            return await _operator_session(NativeCalls(sts), stored, token, choice.scope)
        assumed = await sts.assume_role_with_web_identity(
            role_arn=choice.role_arn,
            web_identity_token=SecretText(token.text),
            role_session_name=token.session_name,
            duration_seconds=SESSION_SECONDS,
        )
        return Session(
            access_key_id=assumed.credentials.access_key_id,
            secret_access_key=assumed.credentials.secret_access_key,
            session_token=assumed.credentials.session_token,
            began=began,
            seconds=SESSION_SECONDS,
            choice=choice,
            name=token.session_name,
            account=assumed.assumed_role_user.arn.split(":")[4],
            arn=assumed.assumed_role_user.arn,
        )


async def _operator_session(
    region: NativeCalls, login: StoredLogin, token: IdentityToken, scope: str | None
) -> Session:
    began = Moment.now()
    started = await region.start_operator_session(
        web_identity_token=SecretText(token.text), scope=scope, login_secret=SecretBytes(login.secret)
    )
    return Session(
        access_key_id=started.access_key_id,
        secret_access_key=started.secret_access_key,
        began=began,
        seconds=started.seconds,
        choice=Choice(scope=started.scope),  # A further binding must neither break nor change the renewals.
        name=started.name,
        account=started.account,
        binding=started.binding,
    )


def valid_sessions(login: StoredLogin) -> tuple[Session, ...]:
    """Returns the sessions that may not have ended, oldest first."""
    sessions = [each for each in (*login.earlier, login.session) if each is not None and not each.has_ended]
    return tuple(sessions[-EARLIER_SESSIONS_MAX:])


def _refused(error: errors.KmsError, choice: Choice) -> errors.CredentialsUnavailable:
    text = f"the region refuses {choice}: {error.code}: {error.message}"
    if isinstance(error, errors.ExpiredTokenException) or "not valid yet" in error.message:
        text += ". The provider has only just issued the token, so its clock or the region's is wrong"
    return errors.CredentialsUnavailable(text)


@contextmanager
def _delaying_exit() -> Iterator[None]:
    """Keeps the process from exiting during the block, as after a timeout or Ctrl-C. It runs in a daemon thread."""
    done, process = threading.Event(), system.process_identity()

    def wait() -> None:
        if system.process_identity() == process:  # A forked child doesn't have the thread.
            done.wait(EXIT_S_MAX)

    atexit.register(wait)
    try:
        yield
    finally:
        done.set()
        atexit.unregister(wait)
