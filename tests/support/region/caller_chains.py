"""Random chains of users, partners, identity tokens and roles on a real region, which end in a Decrypt."""

import itertools
import time
from contextlib import AsyncExitStack
from dataclasses import dataclass, field, replace

from keycluster import Credentials, KeyClient, read_endpoints
from tests.support.identity_machine import trust_policy
from tests.support.policy_region import allow, policy
from tests.support.token_issuer import AUDIENCE, URL, TokenIssuer, key_set

HOST = URL.removeprefix("https://")
_numbers = itertools.count(600_000_000_001)


@dataclass
class Chain:
    account: str = ""
    """The account of the last credentials, and `arn` their user's or role's."""
    arn: str = ""
    credentials: Credentials | None = None
    names: list[str] = field(default_factory=list)
    """The names by which the key's owner can know a caller in the chain."""
    unique_ids: list[str] = field(default_factory=list)
    """Those of partners' users and roles. The owner's trail has them, but the owner can't resolve them."""
    roles: list[str] = field(default_factory=list)
    """The owner's roles in the chain."""
    secrets: list[str] = field(default_factory=list)
    """The names and access key ids in partners' accounts that the owner mustn't learn."""


class Tenants(AsyncExitStack):
    """A key's owner and its partners. Each chain has partners, users and roles of its own."""

    def __init__(self, region, random):
        super().__init__()
        self._endpoints, self._random, self._issuer = read_endpoints(region.endpoints_file), random, TokenIssuer()
        self._roots, self._direct_partners = {}, []

    def client(self, credentials, node=None):
        """Returns a client for one node, by default the first."""
        nodes = tuple(one for one in self._endpoints.nodes if node in (None, one.node))[:1]
        return KeyClient(
            replace(self._endpoints, nodes=nodes, credentials=credentials), discover_nodes=False, timeout=60
        )

    async def create_key(self):
        self.operator = await self.enter_async_context(self.client(self._endpoints.credentials))
        if not (await self.operator.list_issuers()).issuers:
            await self.operator.register_issuer(url=URL, audiences=[AUDIENCE], keys=key_set(self._issuer))
        self.account, self.root = await self._new_account()
        self.owner = self._roots[self.account]
        self.key = (await self.owner.create_key()).key_metadata.arn

    async def _new_account(self):
        key = await self.operator.create_access_key(account=str(next(_numbers)))
        root = Credentials(key.access_key_id, key.secret_access_key)
        self._roots[key.account] = await self.enter_async_context(self.client(root))
        return key.account, root

    async def chain(self, steps, nodes=(None,)):
        """Builds a chain in which only the last user or role may decrypt.

        `steps` begins with `user`, `partner` or `token`, and continues with `temporary`, `role` or `partner role`.
        """
        chain = Chain()
        for step in steps:
            account = (await self._new_account())[0] if step.startswith("partner") else self.account
            if step in ("user", "partner"):
                await self._add_user(chain, account)
            else:
                async with self.client(chain.credentials or self.root, self._random.choice(nodes)) as client:
                    await self._add_session(chain, step, account, client.sts)
            known = chain.names if chain.account == self.account else chain.secrets if step != "partner role" else []
            known.append(chain.credentials.access_key_id)
        await self._permit(chain, allow("kms:Decrypt"))
        if chain.account != self.account:
            chain.names.append(chain.account)
            self._direct_partners.append(allow("kms:Decrypt", chain.account))
            document = policy(allow("kms:*", self.account), *self._direct_partners)
            await self.owner.put_key_policy(key_id=self.key, policy=document)
        return chain

    async def _add_user(self, chain, account):
        iam, name = self._roots[account].iam, f"user-{next(_numbers) % 10_000:04}"
        user = (await iam.create_user(user_name=name, path=self._random.choice(["/", "/team/"]))).user
        key = (await iam.create_access_key(user_name=name)).access_key
        chain.account, chain.arn = account, user.arn
        chain.credentials = Credentials(key.access_key_id, key.secret_access_key)
        if account == self.account:
            chain.names += [name, f"user/{name}", user.arn]
            chain.names.append(user.user_id)
        else:
            chain.secrets.append(name)

    async def _add_session(self, chain, step, account, sts):
        started = await (sts.get_session_token() if step == "temporary" else self._assume(chain, step, account, sts))
        key = started.credentials
        chain.credentials = Credentials(key.access_key_id, key.secret_access_key)

    async def _assume(self, chain, step, account, sts):
        name = f"role-{next(_numbers) % 10_000:04}"
        subject, provider = f"system:serviceaccount:pay:api-{name[5:]}", f"arn:aws:iam::{account}:oidc-provider/{HOST}"
        trust = trust_policy({"AWS": chain.arn if account == chain.account else chain.account})
        if step == "token":
            trust = trust_policy({"Federated": provider}, "sts:AssumeRoleWithWebIdentity", **{f"{HOST}:sub": subject})
        iam, path = self._roots[account].iam, self._random.choice(["/", "/team/"])
        role = (await iam.create_role(role_name=name, path=path, assume_role_policy_document=trust)).role
        if step == "token":
            token = self._issuer.token(self._issuer.claims(time.time_ns(), sub=subject))
            started = await sts.assume_role_with_web_identity(
                role_arn=role.arn, role_session_name="job", web_identity_token=token
            )
            chain.names += [f"web-identity/{subject}", f"web-identity/{HOST}:{subject}"]
        else:
            await self._permit(chain, allow("sts:AssumeRole", Resource=role.arn))
            started = await sts.assume_role(role_arn=role.arn, role_session_name="job")
        if account == self.account:
            if chain.account not in ("", account):
                chain.names.append(chain.account)
                chain.unique_ids.append((await sts.get_caller_identity()).user_id.partition(":")[0])
            chain.names += [name, f"role/{name}", role.arn, started.assumed_role_user.arn]
            chain.names.append(role.role_id)
            chain.roles.append(name)
        else:
            chain.secrets.append(name)
        chain.account, chain.arn = account, role.arn
        return started

    async def _permit(self, chain, statement):
        iam, name = self._roots[chain.account].iam, chain.arn.rpartition("/")[2]
        fields = {"policy_name": "own", "policy_document": policy(statement)}
        if ":user/" in chain.arn:
            await iam.put_user_policy(user_name=name, **fields)
        else:
            await iam.put_role_policy(role_name=name, **fields)

    async def distrust(self, role):
        """Narrows a role's trust policy to an account that has no callers."""
        await self.owner.iam.update_assume_role_policy(role_name=role, policy_document=trust_policy({"AWS": "9" * 12}))

    async def decrypt(self, chain, node=None):
        """Returns a string that only this call's record has among the Decrypts."""
        context = {"call": f"call-{next(_numbers)}"}
        blob = (await self.owner.encrypt(key_id=self.key, plaintext=b"x", encryption_context=context)).ciphertext_blob
        async with self.client(chain.credentials, node) as client:
            await client.decrypt(ciphertext_blob=blob, encryption_context=context)
        return context["call"]


def random_steps(random):
    first = random.choice(
        [["user"], ["partner"], ["token"], ["token"], ["user", "temporary"], ["partner", "temporary"]]
    )
    return first + random.choices(["role", "partner role"], [2, 1], k=random.randrange(5))
