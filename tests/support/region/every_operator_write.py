"""Each write to bindings, people and operators' sessions, and the logins that their replay must leave."""

import time
from dataclasses import replace

import pytest

from keycluster import Credentials, KeyClient, errors, read_endpoints
from tests.support.token_issuer import AUDIENCE, TokenIssuer, key_set

URL, NEW_URL, BACK_URL, ROTATED_URL = (f"https://{name}.example.net" for name in ("people", "new", "back", "rotated"))
ISSUER, NEXT_KEY = TokenIssuer("ES256"), TokenIssuer("ES256", key_id="next", number=1)


async def register(operator, url, *keys):
    await operator.register_issuer(url=url, audiences=[AUDIENCE], keys=key_set(*keys))


async def bind(operator, name, **changed):
    """By default, the group has the binding's name."""
    terms = {"issuer": URL, "audience": AUDIENCE, "claim_name": "Groups", "claim_value": name, "scope": "read"}
    await operator.bind_operator(name=name, **terms | changed)


async def sign_on(client, subject, group="kept"):
    claims = ISSUER.claims(time.time_ns(), iss=URL, sub=subject, groups=[group])
    return await client.start_operator_session(web_identity_token=ISSUER.token(claims))


def client_of(endpoints, session):
    credentials = Credentials(session.access_key_id, session.secret_access_key)
    return KeyClient(replace(read_endpoints(endpoints), credentials=credentials), discover_nodes=False)


async def set_up(operator):
    for url in (URL, BACK_URL, ROTATED_URL):
        await register(operator, url, ISSUER)
    await bind(operator, "deregistered", issuer=BACK_URL)
    await bind(operator, "rotated", issuer=ROTATED_URL)
    for name in ("kept", "removed", "same", "moved"):
        await bind(operator, name)
    await bind(operator, "fewer", scope="accounts", accounts_max=10)
    await operator.revoke_person(issuer=URL, subject="returner")


async def write(operator, endpoints):
    for name in ("removed", "same", "moved", "fewer"):
        await operator.unbind_operator(name=name)
    for name in ("same", "new"):
        await bind(operator, name)
    await bind(operator, "moved", claim_value="elsewhere")
    await bind(operator, "fewer", scope="accounts", accounts_max=3)
    await operator.deregister_issuer(url=BACK_URL)
    for url in (BACK_URL, NEW_URL):
        await register(operator, url, ISSUER)
    for keys in ((ISSUER, NEXT_KEY), (NEXT_KEY,)):
        await register(operator, ROTATED_URL, *keys)
    for issuer, subject in ((URL, "leaver"), (URL, "mistaken"), (NEW_URL, "stranger")):
        await operator.revoke_person(issuer=issuer, subject=subject)
    for subject in ("returner", "mistaken"):
        await operator.reinstate_person(issuer=URL, subject=subject)
    async with client_of(endpoints, await sign_on(operator, "returner")) as session:
        await session.end_session()


async def check_restored(operator):
    bindings = (await operator.list_operator_bindings()).bindings
    assert {one.name: one.accounts_left for one in bindings} == {
        "kept": None,
        "same": None,
        "rotated": None,
        "fewer": 3,
    }
    revoked = {one.subject for one in (await operator.list_people()).people if one.revoked}
    assert revoked == {"returner", "leaver", "stranger"}
    await sign_on(operator, "mistaken", "same")
    for subject, group in (("leaver", "kept"), ("ann", "removed"), ("ann", "moved"), ("ann", "elsewhere")):
        with pytest.raises(errors.AccessDeniedException):
            await sign_on(operator, subject, group)
