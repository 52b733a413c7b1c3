"""Authenticates tenants, and keeps a client for the service's role in each tenant's account.

Each line of the tenants file has the SHA-256 of a tenant's token, and the tenant's account. The file is read for every
request, so deleting a line revokes that tenant's access immediately.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from hashlib import sha256
from pathlib import Path

import trio
from web import Refused

from keycluster import Credentials, DataKeyCacheLimits, Endpoints, KeyClient, errors

ROLE = "arn:aws:iam::{}:role/aws-service-role/objects.amazonaws.com/AWSServiceRoleForObjects"
SESSION_SECONDS = 900
CACHE = DataKeyCacheLimits(seconds_max=60)  # Caches for writes only: every read goes to the region.


async def account_of(token: str, tenants_file: Path) -> str:
    """Returns the token's account. Tokens are long and random, so an unsalted hash is safe."""
    known = dict(line.split() for line in (await trio.Path(tenants_file).read_text()).splitlines())
    account = known.get(sha256(token.encode()).hexdigest())
    if account is None:
        raise Refused(401, "no tenant has this token")
    return account


@dataclass(frozen=True)
class Session:
    """A role session and the client that uses it."""

    client: KeyClient
    is_over: trio.Event = field(default_factory=trio.Event)


class TenantClients:
    """Keeps one client per account, logged in as the service-linked role in that account."""

    def __init__(self, own: KeyClient, endpoints: Endpoints, nursery: trio.Nursery) -> None:
        self._own = own
        self._endpoints = endpoints
        self._nursery = nursery
        self._locks: defaultdict[str, trio.Lock] = defaultdict(trio.Lock)
        self._sessions: dict[str, Session] = {}

    async def use[T](self, account: str, work: Callable[[KeyClient], Awaitable[T]]) -> T:
        """Runs `work` with the account's client. If the session has expired or was revoked, retries with a new one.

        The retry is safe because envelope encryption calls the region before it reads or writes any of the object.
        """
        session = await self._session(account)
        try:
            return await work(session.client)
        except errors.UnrecognizedClientException, errors.ClientClosed:
            session.is_over.set()
        return await work((await self._session(account)).client)

    async def _session(self, account: str) -> Session:
        async with self._locks[account]:
            if account not in self._sessions or self._sessions[account].is_over.is_set():
                self._sessions[account] = await self._nursery.start(self._keep_session, account)
            return self._sessions[account]

    async def _keep_session(self, account: str, *, task_status: trio.TaskStatus[Session]) -> None:
        """Assumes the role, and keeps a client open until the session is revoked or about to expire."""
        try:
            taken = await self._own.sts.assume_role(
                role_arn=ROLE.format(account), role_session_name="objects", duration_seconds=SESSION_SECONDS
            )
        except errors.AccessDeniedException:
            raise Refused(403, f"account {account} hasn't let this service in") from None
        key = Credentials(taken.credentials.access_key_id, taken.credentials.secret_access_key)
        async with KeyClient(replace(self._endpoints, credentials=key), data_key_cache=CACHE) as client:
            session = Session(client)
            task_status.started(session)
            with trio.move_on_after(SESSION_SECONDS - 60):
                await session.is_over.wait()
            session.is_over.set()
