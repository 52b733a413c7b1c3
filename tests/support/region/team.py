"""An account whose root user grants and revokes permissions, each time at a different node.

async with Team.of(region) as team:
    given, ended = await team.give_and_end(team.user, give=…, end=…, count=1000)
"""

import json
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from itertools import cycle
from typing import Any

import trio

from keycluster import KeyClient, errors
from keycluster.client.credentials import Credentials
from keycluster.client.endpoints import read_endpoints
from keycluster.client.key_client import RegionOperations
from tests.support.region.dev_region import DevRegion

USER, ROLE, POLICY, SERVICE = "alice", "backup", "encrypts", "objects"

Change = Callable[[RegionOperations], Awaitable[Any]]


async def try_encrypt(client: KeyClient, node: str, key: str, seen: Counter[str]) -> None:
    """Sends one Encrypt to one node, without failover, and counts the outcome in `seen`."""
    try:
        await client.at(node).encrypt(key_id=key, plaintext=b"x", timeout=5)
    except errors.KmsError as refusal:
        seen[refusal.code] += 1
    except errors.KeyClientError as failure:
        seen[type(failure).__name__] += 1
    else:
        seen["success"] += 1


def policy(*statements: dict[str, Any]) -> str:
    return json.dumps({"Version": "2012-10-17", "Statement": statements})


def allowing(action: str, **others: Any) -> dict[str, Any]:
    return {"Effect": "Allow", "Action": action, "Resource": "*", **others}


ENCRYPTS = policy(allowing("kms:Encrypt"))


class Team:
    """An account with a key, a user who may only assume roles, and a role that trusts the user."""

    def __init__(self, region: DevRegion, root: KeyClient, *, key: str, user: KeyClient, arn: str, own: str) -> None:
        """`arn` is the user's ARN, and `own` the id of the user's access key."""
        self.nodes = [node.id for node in region.nodes()]
        self.key, self.user, self.user_arn, self.access_key_id = key, user, arn, own
        self._region = region
        self._roots = cycle([root.at(name) for name in self.nodes])

    @classmethod
    @asynccontextmanager
    async def of(cls, region: DevRegion) -> AsyncIterator[Team]:
        async with AsyncExitStack() as stack:
            root = await stack.enter_async_context(KeyClient.from_endpoints(region.endpoints_file))
            key = (await root.create_key()).key_metadata.key_id
            arn = (await root.iam.create_user(user_name=USER)).user.arn
            takes_roles = policy(allowing("sts:AssumeRole"))
            await root.iam.put_user_policy(user_name=USER, policy_name="takes-roles", policy_document=takes_roles)
            made = (await root.iam.create_access_key(user_name=USER)).access_key
            user = await stack.enter_async_context(_client_of(region, made))
            team = cls(region, root, key=key, user=user, arn=arn, own=made.access_key_id)
            await team.make_role()
            yield team
            await team.root.iam.delete_role(role_name=ROLE)
            await root.iam.delete_access_key(user_name=USER, access_key_id=made.access_key_id)
            await root.iam.delete_user_policy(user_name=USER, policy_name="takes-roles")
            await root.iam.delete_user(user_name=USER)

    @property
    def root(self) -> RegionOperations:
        """The root user's client. Each access selects the next node."""
        return next(self._roots)

    async def make_role(self) -> None:
        trust = policy({"Effect": "Allow", "Action": "sts:AssumeRole", "Principal": {"AWS": self.user_arn}})
        await self.root.iam.create_role(role_name=ROLE, assume_role_policy_document=trust)

    @asynccontextmanager
    async def session(self, role: str = "", taker: KeyClient | None = None) -> AsyncIterator[KeyClient]:
        """Yields a session of `role` assumed by `taker`. They default to the team's role and user."""
        role = role or f"{self.user_arn.partition(':user/')[0]}:role/{ROLE}"
        taken = await (taker or self.user).sts.assume_role(role_arn=role, role_session_name="nightly")
        async with _client_of(self._region, taken.credentials) as holder:
            yield holder

    @asynccontextmanager
    async def service(self) -> AsyncIterator[KeyClient]:
        """Yields a client for a new service, to which no account has given access yet."""
        registered = await self.root.register_service(name=SERVICE)
        async with _client_of(self._region, await self.root.create_access_key(account=registered.account)) as program:
            yield program

    async def encrypt_everywhere(self, holder: KeyClient, seen: Counter[str], *, key: str = "") -> None:
        """Encrypts at all nodes concurrently, by default with the team's key."""
        async with trio.open_nursery() as nursery:
            for name in self.nodes:
                nursery.start_soon(try_encrypt, holder, name, key or self.key, seen)

    async def give_and_end(
        self, holder: KeyClient, *, give: Change, end: Change, count: int
    ) -> tuple[Counter[str], Counter[str]]:
        """Grants and revokes permission to encrypt. Returns the outcomes of the holder's calls in each phase."""
        given, ended = Counter[str](), Counter[str]()
        for _ in range(count):
            await give(self.root)
            await self.encrypt_everywhere(holder, given)
            await end(self.root)
            await self.encrypt_everywhere(holder, ended)
        return given, ended


def _client_of(region: DevRegion, made: Any) -> KeyClient:
    endpoints = read_endpoints(region.endpoints_file)
    return KeyClient(replace(endpoints, credentials=Credentials(made.access_key_id, made.secret_access_key)))
