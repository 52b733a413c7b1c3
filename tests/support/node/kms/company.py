"""A region in this process whose operators sign on."""

from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import pytest

from keycluster import errors
from keycluster.client.login import NO_ACCESS_KEY
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.custody import OfficerSignature, QuorumOfficer
from keycluster.node.kms.upkeep.identity.access_keys import AccessKeySecret
from tests.support.node.kms.region_in_process import client_of, region_in_process
from tests.support.officers import quorum_of, signatures
from tests.support.token_issuer import AUDIENCE, URL, TokenIssuer, key_set

PROVIDER = TokenIssuer("ES256")
CLIENT_ID = "keycluster-operators"
SECRET = b"s" * 32
ENDED = errors.UnrecognizedClientException, errors.ExpiredTokenException


class Company:
    """A region whose operators' provider is `PROVIDER`. `safe` has the key with the scope `all`."""

    def __init__(self, region, stack):
        self.region, self.stack = region, stack

    async def client(self, credentials, node="n0"):
        key = AccessKeySecret(credentials.access_key_id, credentials.secret_access_key)
        return await self.stack.enter_async_context(client_of(self.region, node, key))

    def token(self, **changed):
        claims = {"aud": CLIENT_ID, "groups": ["staff", "ops"], "email": "first@example.com", **changed}
        return PROVIDER.token(PROVIDER.claims(self.now, **claims))

    @property
    def now(self):
        return self.region.node("n0").member.consensus.cluster_time()

    @property
    def long_ago(self):
        """The `iat` of a token whose session lasts 70 seconds."""
        return self.now // SECOND - 3_530

    async def bind(self, scope, name="ops", **changed):
        terms = {"issuer": URL, "audience": CLIENT_ID, "claim_name": "groups", "claim_value": "ops", **changed}
        return await self.safe.bind_operator(name=name, scope=scope, **terms)

    async def start(self, *, secret=SECRET, scope=None, **claims):
        token = self.token(**claims)
        return await self.anonymous.start_operator_session(web_identity_token=token, scope=scope, login_secret=secret)

    async def sign_on(self, **options):
        return await self.client(await self.start(**options))

    async def request(self, call):
        with pytest.raises(errors.ApprovalRequiredException) as raised:
            await call()
        return raised.value.approval_request_id

    async def approve(self, call):
        """Opens the call's request, and lets two officers sign it. Returns what they have read."""
        named = {"approval_request_id": await self.request(call)}
        request = (await self.safe.get_approval_request(**named)).request
        signed = [OfficerSignature(public_key=key, signature=signature) for key, signature in signatures(request, "ab")]
        await self.safe.submit_approvals(**named, signatures=signed)
        return request

    async def approved(self, call):
        await self.approve(call)
        return await call()

    async def set_quorum(self):
        officers = [QuorumOfficer(name=one.name, public_key=one.public_key) for one in quorum_of().officers]
        await self.approved(partial(self.safe.set_quorum, threshold=2, officers=officers))


@asynccontextmanager
async def company_in(folder, nodes=1):
    async with region_in_process(folder) as region, AsyncExitStack() as stack:
        await region.found("n0")
        for number in range(1, nodes):
            await region.join(f"n{number}", az="abc"[number])
        await region.all_serve(voters=nodes)
        company = Company(region, stack)
        company.safe = await stack.enter_async_context(client_of(region, "n0"))
        company.anonymous = await company.client(NO_ACCESS_KEY)
        await company.safe.register_issuer(url=URL, audiences=[AUDIENCE], keys=key_set(PROVIDER))
        yield company


async def is_accepted(client):
    try:
        await client.list_nodes()
    except ENDED:
        return False
    return True
