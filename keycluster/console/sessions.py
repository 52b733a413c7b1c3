"""Login sessions. Each holds one user's credentials and connection to one region, in memory only.

A browser has one cookie, and under it a session for each region that it has visited. So its tabs are independent.

A session ends when it is idle or old, or when its credentials expire or are revoked. A page that refreshes itself
doesn't count as use. A revocation leaves the sessions in other regions.
"""

import hashlib
import math
import secrets
import time
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final

import trio

# A client would import these on first use. By then pip may have upgraded the files.
import keycluster.client.iam
import keycluster.client.renewal
import keycluster.cluster.wire.dry_runs
import keycluster.cluster.wire.hsm_clusters
import keycluster.cluster.wire.key_materials
import keycluster.cluster.wire.nodes
import keycluster.cluster.wire.sts  # noqa: F401
from keycluster.client import errors, system
from keycluster.client.credentials import Credentials
from keycluster.client.endpoints import Endpoints
from keycluster.client.key_client import KeyClient
from keycluster.cluster.wire.access import GetCallerPermissionsResponse
from keycluster.cluster.wire.trail import CONSOLE_USER_AGENT
from keycluster.console.drafts import Drafts
from keycluster.console.settings import RegionAddress, Settings

SESSIONS_MAX: Final = 500
"""Each session holds a connection to a node, or to each node while it shows the overview."""
ACCOUNT_SESSIONS_MAX: Final = 200
PRINCIPAL_SESSIONS_MAX: Final = 10
"""A further login ends the principal's least recently used session in that region."""
CALL_S_MAX: Final = 10.0
SWEEP_S: Final = 5.0
OUTAGE_SESSION_S: Final = 600.0
"""The lifetime of an operator's session that began while no node served, and whose account is therefore unknown."""


class TooManySessions(Exception):
    """The console or the account has reached its limit. Other principals' sessions are never ended to make space."""


@dataclass(frozen=True, slots=True)
class Caller:
    """If an operator's key can't call GetCallerIdentity, `arn` is its id and `account` is empty."""

    arn: str
    account: str
    scope: str = ""
    """The limited scope of an operator's key, if it has one."""
    is_operator: bool = False
    """Also true if the region didn't tell. It only selects pages: the region authorises every call."""
    is_auditing: bool = False
    person: str = ""
    """The id of an operator who has signed on. Then `arn` has their name, which needn't be unique."""

    @property
    def page_scope(self) -> str:
        """The console requests no custody change, so the scope `custody` has the pages of `daily`."""
        return "daily" if self.scope == "custody" else self.scope

    @property
    def may_audit(self) -> bool:
        return self.is_operator and self.scope in ("", "audit")

    def auditing(self, account: str) -> Caller:
        """Returns the caller of the pages on which an operator reads an account. `arn` stays the operator's."""
        return replace(self, account=account, scope="", is_operator=False, is_auditing=True)


@dataclass(frozen=True, slots=True)
class Notice:
    """A message about a completed action, shown once on the next page."""

    text: str
    command: str = ""
    tone: str = "ok"
    detail: str = ""


@dataclass(slots=True, repr=False)
class Session:
    client: KeyClient
    credentials: Credentials
    region: RegionAddress
    caller: Caller
    expires: float
    """On the clock `system.machine_seconds`, which keeps counting while a laptop sleeps."""
    last_used: float
    csrf_token: str = field(default_factory=secrets.token_urlsafe)
    notice: Notice | None = None
    drafts: Drafts = field(default_factory=Drafts)
    account_name: str = ""
    """As last read. The region tells a suspended account nothing."""

    @property
    def expires_unix(self) -> float:
        return time.time() + self.expires - system.machine_seconds()

    async def learn_account(self) -> None:
        """Completes a login that was made while no node served. Raises the client's errors while that lasts."""
        if not self.caller.account and not self.caller.scope:
            with suppress(errors.AccessDeniedException):  # The key has a limited scope.
                await self.client.sts.get_caller_identity()
            self.caller, _ = await _identify(self.client, self.credentials)
            if not self.caller.account and not self.caller.scope:
                raise errors.KMSInternalException("The region hasn't told this access key's account yet. Try again.")


def digest(token: str) -> bytes:
    """Hashes a secret token for use as a dictionary key, so that the time of a lookup reveals nothing about it."""
    return hashlib.sha256(token.encode()).digest()


def client_for(region: RegionAddress, credentials: Credentials) -> KeyClient:
    endpoints = Endpoints(region.name, region.nodes, credentials, region.ca_file)
    return KeyClient(endpoints, timeout=CALL_S_MAX, user_agent=CONSOLE_USER_AGENT)


async def _identify(client: KeyClient, credentials: Credentials) -> tuple[Caller, float]:
    """Returns the caller, and the longest time for which this answer holds."""
    try:
        identity = await client.sts.get_caller_identity()
    except errors.KmsError as error:
        if not error.retryable and not isinstance(error, errors.AccessDeniedException):
            raise
        # Operators can see the overview with a key of limited scope, and in a region without a quorum.
        own = credentials.access_key_id
        try:
            await client.node_status()
        except errors.KeyclusterError:
            if not error.retryable and await _may_list_accounts(client):
                return Caller(own, account="", scope="accounts", is_operator=True), math.inf
            raise error from None
        if error.retryable:
            return Caller(own, account="", is_operator=True), OUTAGE_SESSION_S
        return Caller(own, account="", scope=await _limited_scope(client, own), is_operator=True), math.inf
    is_operator = await _is_operator(client, identity.arn)
    if is_operator and await _limited_scope(client, credentials.access_key_id) == "audit":
        return Caller(credentials.access_key_id, account="", scope="audit", is_operator=True), math.inf
    return Caller(identity.arn, identity.account, is_operator=is_operator), math.inf


async def own_standing(client: KeyClient, seconds: float = CALL_S_MAX) -> GetCallerPermissionsResponse:
    """Reads the facts about the caller that need no permission. The node evaluates no policy for an `sts:` action."""
    return await client.get_caller_permissions(action_names=["sts:GetCallerIdentity"], timeout=seconds)


async def _is_operator(client: KeyClient, arn: str) -> bool:
    # A user or a role is never an operator. Asking anyway would put a denial into the audit trail.
    if any(kind in arn for kind in (":user/", ":assumed-role/")):
        return False
    with suppress(errors.KeyclusterError):
        if (is_operator := (await own_standing(client)).is_operator) is not None:
            return is_operator
    try:
        await client.node_status()
    except errors.KeyclusterError as error:
        return not isinstance(error, errors.AccessDeniedException)
    return True


async def _may_list_accounts(client: KeyClient) -> bool:
    try:
        await client.list_accounts(limit=1)
    except errors.KeyclusterError:
        return False
    return True


async def _limited_scope(client: KeyClient, access_key_id: str) -> str:
    """Returns "" if the region doesn't tell. That only shows pages in vain: the region authorises every call."""
    try:
        listed = await client.list_access_keys(marker=access_key_id[:-1])  # The page begins just before this key.
    except errors.AccessDeniedException:
        return "backup"  # The only scope that allows NodeStatus, but not this call.
    except errors.KeyclusterError:
        return ""
    scope = next((key.scope for key in listed.access_keys if key.access_key_id == access_key_id), None)
    return scope if scope and scope != "all" else ""


_Key = tuple[bytes, str]
"""The digest of a browser's cookie, and a region's name."""


class Sessions:
    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._sessions: dict[_Key, Session] = {}

    def __len__(self) -> int:
        return len(self._sessions)

    async def open(
        self,
        region: RegionAddress,
        credentials: Credentials,
        *,
        until: float = math.inf,
        previous: str = "",
        caller: Caller | None = None,
    ) -> str:
        """Logs in to the region, and returns the cookie's value. `until` caps the session, in Unix seconds.

        The `previous` cookie stops working. Its sessions move to the new one, unless one of them is in this region:
        then somebody else may be logging in. Without `caller`, it asks the region. Raises `TooManySessions` and the
        client's errors.
        """
        session = await self._connect(region, credentials, until, caller)
        token, is_further_region = secrets.token_urlsafe(), self.find(previous, region=region.name) is None
        await self._add((digest(token), region.name), session)
        if is_further_region:
            for key in self._keys_of(previous):
                if key[1] != region.name:
                    self._sessions[digest(token), key[1]] = self._sessions.pop(key)
            added = digest(token), region.name  # It goes last, because URLs without a region use the first.
            if added in self._sessions:
                self._sessions[added] = self._sessions.pop(added)
        await self.close(previous)
        return token

    async def join(self, token: str, region: RegionAddress) -> Session | None:
        """Opens a session in a further region, with the credentials and the expiry of the cookie's first session.

        Returns None if the cookie has no session. Raises `TooManySessions` and the client's errors.
        """
        if (first := self.find(token)) is None:
            return None
        session = await self._connect(region, first.credentials, first.expires_unix)
        if self.find(token) is None or self.find(token, region=region.name):  # A logout or another tab came first.
            await session.client.aclose()
        else:
            await self._add((digest(token), region.name), session)
        return self.find(token, region=region.name)

    async def _connect(
        self, region: RegionAddress, credentials: Credentials, until: float, caller: Caller | None = None
    ) -> Session:
        client = client_for(region, credentials)
        await client.open()
        try:
            caller, lifetime_s = (caller, math.inf) if caller else await _identify(client, credentials)
        except BaseException:
            await client.aclose()
            raise
        now = system.machine_seconds()
        expires = now + min(self._settings.session_s, lifetime_s, until - time.time())
        return Session(client, credentials, region, caller, expires, last_used=now)

    async def _add(self, key: _Key, session: Session) -> None:
        try:
            replaced = self._sessions.pop(key, None) or self._make_space(session)
        except TooManySessions:
            await session.client.aclose()
            raise
        self._sessions[key] = session
        if replaced is not None:
            await replaced.client.aclose()

    def _make_space(self, new: Session) -> Session | None:
        """Removes and returns the session that a new one replaces, if any. Raises `TooManySessions`."""
        caller = new.caller
        own = [key for key, each in self._sessions.items() if (each.caller, each.region) == (caller, new.region)]
        if len(own) >= PRINCIPAL_SESSIONS_MAX:
            return self._sessions.pop(min(own, key=lambda key: self._sessions[key].last_used))
        if len(self._sessions) >= SESSIONS_MAX:
            raise TooManySessions(f"The console has reached its limit of {SESSIONS_MAX} sessions.")
        if sum(session.caller.account == caller.account for session in self._sessions.values()) >= ACCOUNT_SESSIONS_MAX:
            raise TooManySessions(f"Your account has reached its limit of {ACCOUNT_SESSIONS_MAX} sessions.")
        return None

    def find(self, token: str, *, is_activity: bool = True, region: str | None = None) -> Session | None:
        """Returns a cookie's live session in a region, by default its first.

        Activity restarts the idle timeout in all regions. If they expired in turns, two unattended tabs would keep
        logging each other in.
        """
        live = [each for key in self._keys_of(token) if not self._has_expired(each := self._sessions[key])]
        for each in live if is_activity else ():
            each.last_used = system.machine_seconds()
        return next((each for each in live if region in (None, each.region.name)), None)

    def _keys_of(self, token: str) -> list[_Key]:
        browser = digest(token)
        return [key for key in self._sessions if key[0] == browser]

    def _has_expired(self, session: Session) -> bool:
        return system.machine_seconds() >= min(session.expires, session.last_used + self._settings.idle_s)

    async def close(self, token: str) -> None:
        """Ends the cookie's sessions in all regions."""
        for session in [self._sessions.pop(key) for key in self._keys_of(token)]:
            await session.client.aclose()

    async def close_in(self, token: str, region: str) -> None:
        await self._close((digest(token), region))

    async def _close(self, key: _Key) -> None:
        if (session := self._sessions.pop(key, None)) is not None:
            await session.client.aclose()

    async def run(self) -> None:
        """Drops expired drafts and sessions with their credentials, and all sessions when it is cancelled."""
        try:
            while True:
                await trio.sleep(SWEEP_S)
                for each in self._sessions.values():
                    each.drafts.expire(system.machine_seconds())
                for key in [key for key, session in self._sessions.items() if self._has_expired(session)]:
                    await self._close(key)
        finally:
            for key in list(self._sessions):
                await self._close(key)  # Closing a client is shielded from cancellation.
