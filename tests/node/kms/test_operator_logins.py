"""The rules for operators who sign on (docs/internals/decisions/operators.md), against real nodes."""

from functools import partial

import pytest
import trio
from structlog.testing import capture_logs

from keycluster import errors
from keycluster.cluster.schema.iam.people import person_id
from keycluster.cluster.state_machine.region import operator_sessions
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.custody import QuorumOfficer
from tests.support.identity_machine import trust_policy, web_trust_policy
from tests.support.node.kms.company import CLIENT_ID, ENDED, PROVIDER, SECRET, company_in, is_accepted
from tests.support.node.kms.region_in_process import ACCESS_KEY, ACCOUNT
from tests.support.officers import quorum_of
from tests.support.policy_region import allow, policy
from tests.support.token_issuer import AUDIENCE, SUBJECT, URL, key_set

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

OTHER_URL = "https://other.example"
PERSON = person_id(URL, SUBJECT)


async def test_o1_only_a_token_with_the_issuer_audience_and_claim_gets_a_scope(tmp_path):
    async with company_in(tmp_path) as company:
        await company.safe.register_issuer(url=OTHER_URL, audiences=[CLIENT_ID], keys=key_set(PROVIDER))
        await company.bind("daily")
        await company.bind("read", "by-mail", claim_name="email", claim_value="second@example.com")
        for claims in (
            {"iss": OTHER_URL},
            {"aud": AUDIENCE},
            {"aud": ["wiki", CLIENT_ID], "azp": "wiki"},
            {"aud": "wiki", "azp": CLIENT_ID},
            {"groups": ["OPS", "ops2", "staff ops"]},
            {"groups": None, "Groups2": "ops"},
            {"groups": [], "Groups": ["ops"]},
            {"groups": None, "email": "second@example.com"},
            {"groups": None, "email": "second@example.com", "email_verified": False},
        ):
            with pytest.raises(errors.AccessDeniedException, match="No binding"):
                await company.start(**claims)
        assert not (await company.safe.list_people()).people
        assert (await company.start(aud=["wiki", CLIENT_ID], azp=CLIENT_ID)).scope == "daily"
        both = {"email": "second@example.com", "email_verified": True}
        with pytest.raises(errors.ValidationException, match="daily, read"):
            await company.start(**both)
        assert (await company.start(**both, scope="read")).binding == "by-mail"
        with pytest.raises(errors.AccessDeniedException, match="doesn't get the scope audit"):
            await company.start(**both, scope="audit")


async def test_o1_a_binding_that_would_admit_anybody_is_refused(tmp_path):
    async with company_in(tmp_path) as company:
        for claim in ("aud", "iss", "azp", "email_verified", "Preferred_Username", "name"):
            with pytest.raises(errors.ValidationException, match="bind a group"):
                await company.bind("daily", claim_name=claim)
        with pytest.raises(errors.NotFoundException, match="no issuer"):
            await company.bind("daily", issuer=OTHER_URL)
        with pytest.raises(errors.ValidationException):
            await company.bind("all")
        assert await company.bind("read") == await company.bind("read")
        with pytest.raises(errors.AlreadyExistsException):
            await company.bind("daily")


async def test_o2_an_account_has_no_hold_on_its_operators_sessions_nor_they_on_its_keys(tmp_path):
    async with company_in(tmp_path) as company:
        made = await company.safe.create_account(name="home")
        root = await company.client(made)
        key = (await root.create_key(policy=policy(allow("kms:*", made.account), allow("kms:*", "*")))).key_metadata
        role = await root.iam.create_role(role_name="open", assume_role_policy_document=trust_policy({"AWS": "*"}))
        await company.bind("daily", account=made.account)
        session = await company.start()
        operator = await company.client(session)
        with pytest.raises(errors.AccessDeniedException):
            await operator.encrypt(key_id=key.arn, plaintext=b"x")
        with pytest.raises(errors.AccessDeniedException):
            await operator.sts.assume_role(role_arn=role.role.arn, role_session_name="operator")
        with pytest.raises(errors.KmsError):
            await root.revoke_role_sessions(access_key_id=session.access_key_id)
        await company.safe.set_guardrail(policy=policy({"Effect": "Deny", "Action": "*", "Resource": "*"}))
        await operator.suspend_account(account=made.account)
        with pytest.raises(errors.ConflictException, match="binding ops"):
            await company.safe.close_account(account=made.account)
        assert await is_accepted(operator)
        await (await company.sign_on()).end_session()
        assert not await is_accepted(operator)


async def test_o2_the_limit_of_accounts_counts_for_the_binding(tmp_path):
    async with company_in(tmp_path) as company:
        await company.bind("accounts", accounts_max=2)
        first = await (await company.sign_on(iat=company.long_ago)).create_account(name="first")
        colleague = await company.sign_on(sub="colleague")
        await colleague.create_account(name="second")
        with pytest.raises(errors.LimitExceededException, match="binding ops"):
            await (await company.sign_on()).create_account(name="third")
        assert [one.name for one in (await company.safe.list_accounts(creator=PERSON)).accounts] == ["first"]
        await trio.sleep(150)  # The session that created the account has ended.
        later = await company.sign_on()
        await later.suspend_account(account=first.account)
        with pytest.raises(errors.AccessDeniedException):
            await later.suspend_account(account=ACCOUNT)


async def test_o3_a_session_ends_an_hour_after_its_token_was_issued(tmp_path):
    async with company_in(tmp_path) as company:
        await company.bind("daily")
        now = company.now // SECOND
        for issued in (now - 3_590, None):
            with pytest.raises(errors.ExpiredTokenException, match="within the last hour"):
                await company.start(iat=issued, exp=now + 86_400)
        session = await company.start(iat=now - 3_500, exp=now + 86_400)
        operator = await company.client(session)
        assert session.seconds in range(95, 101)
        assert await is_accepted(operator)
        await trio.sleep(101)
        assert not await is_accepted(operator)


async def test_o4_the_scope_custody_requests_only_under_a_quorum(tmp_path):
    async with company_in(tmp_path) as company:
        await company.bind("custody")
        operator = await company.sign_on()
        issue = partial(operator.issue_join_token, az="b", role="learner")
        officers = [QuorumOfficer(name=one.name, public_key=one.public_key) for one in quorum_of().officers]
        for call in (issue, partial(operator.set_quorum, threshold=2, officers=officers)):
            with pytest.raises(errors.AccessDeniedException, match="only while the region has a quorum"):
                await call()
        await company.set_quorum()
        assert (await company.approved(issue)).token
        await company.approve(issue)
        await company.approved(partial(operator.set_quorum, threshold=0))
        with pytest.raises(errors.AccessDeniedException, match="only while the region has a quorum"):
            await issue()


async def test_o4_apply_checks_the_quorum_itself(tmp_path, monkeypatch):
    """The node that proposes the command may not have seen `quorum off` yet."""
    monkeypatch.setattr("keycluster.node.kms.serving.api.dispatch.check_may_request", lambda *_: None)
    async with company_in(tmp_path) as company:
        await company.bind("custody")
        with pytest.raises(errors.AccessDeniedException, match="only while the region has a quorum"):
            await (await company.sign_on()).create_access_key(account=ACCOUNT)


async def test_o4_an_approval_belongs_to_one_login_and_survives_its_renewal(tmp_path):
    async with company_in(tmp_path) as company:
        await company.bind("custody")
        await company.set_quorum()

        async def create(claim=b"c" * 16, **login):
            return await (await company.sign_on(**login)).create_access_key(account=ACCOUNT, claim=claim)

        assert f'first@example.com (subject "{SUBJECT}" of {URL}'.encode() in await company.approve(create)
        for other in ({"sub": "namesake"}, {"secret": b"t" * 32}, {"secret": None}, {"claim": b"d" * 16}):
            await company.request(partial(create, **other))
        assert (await create()).secret_access_key
        await company.request(create)


async def test_o5_records_name_the_person(tmp_path):
    async with company_in(tmp_path) as company:
        await company.bind("custody")
        await company.set_quorum()
        operator = await company.sign_on()
        with capture_logs() as lines:
            made = await company.approved(partial(operator.create_scoped_access_key, account=ACCOUNT, scope="read"))
            await trio.sleep(60)
        [line] = (one for one in lines if one.get("operation") == "CreateScopedAccessKey")
        assert line["caller"].endswith(f":operator/{PERSON}/first@example.com")
        changes = (one for kind in (await operator.describe_custody()).changes for one in kind.changes)
        [change] = (one for one in changes if made.access_key_id in one.description)
        assert change.caller.startswith(f"first@example.com ({PERSON}) from ")
        assert change.approved_by == ("a", "b")
        [key] = (one for one in (await operator.list_access_keys()).access_keys if one.scope == "read")
        assert (key.creator, key.person, key.name[:-11]) == ("first@example.com", PERSON, "first@example.com")
        [person] = (await operator.list_people()).people
        assert (person.person, person.name, person.bindings) == (PERSON, "first@example.com", ("ops",))
        unverified = await company.start(sub="other", email_verified=False, preferred_username="\x1b[2J other")
        assert unverified.name == "--2J-other"


@pytest.mark.parametrize("step", ["unbind", "revoke", "deregister"])
async def test_o6_leaving_ends_sessions_at_every_node_without_approval(tmp_path, step):
    async with company_in(tmp_path, nodes=3) as company:
        await company.bind("custody")
        await company.bind("daily", "others", claim_value="others")
        await company.set_quorum()
        session, colleague = await company.start(), await company.sign_on(sub="colleague", groups="others")
        clients = [await company.client(session, node) for node in ("n0", "n1", "n2")]
        assert all([await is_accepted(client) for client in clients])
        await company.approved(partial(clients[0].issue_join_token, az="b", role="learner"))
        [token] = (one for one in (await colleague.list_join_tokens()).tokens if not one.used_by)
        assert token.person == PERSON
        await {
            "unbind": partial(colleague.unbind_operator, name="ops"),
            "revoke": partial(colleague.revoke_person, issuer=URL, subject=SUBJECT),
            "deregister": partial(colleague.deregister_issuer, url=URL),
        }[step]()
        assert not any([await is_accepted(client) for client in clients])
        assert all(one.used_by for one in (await company.safe.list_join_tokens()).tokens)
        assert await is_accepted(colleague) == (step != "deregister")
        if step == "deregister":  # The issuer may come back for workloads, and must not bring its operators back.
            await company.approved(
                partial(company.safe.register_issuer, url=URL, audiences=[AUDIENCE], keys=key_set(PROVIDER))
            )
        with pytest.raises(errors.AccessDeniedException):
            await company.start()


async def test_o6_a_revoked_person_stays_out_of_roles_too_until_reinstated(tmp_path):
    async with company_in(tmp_path) as company:
        safe = company.safe
        await company.bind("daily")
        arns = []
        for name, trust in (("first", web_trust_policy()), ("second", trust_policy({"AWS": ACCOUNT}))):
            arns.append((await safe.iam.create_role(role_name=name, assume_role_policy_document=trust)).role.arn)
            await safe.iam.put_role_policy(role_name=name, policy_name="p", policy_document=policy(allow("*")))

        async def assume(**claims):
            fields = {"role_arn": arns[0], "role_session_name": "person"}
            token = company.token(aud=AUDIENCE, **claims)
            assumed = await company.anonymous.sts.assume_role_with_web_identity(**fields, web_identity_token=token)
            return await company.client(assumed.credentials)

        first = await assume()
        second = await company.client(
            (await first.sts.assume_role(role_arn=arns[1], role_session_name="chained")).credentials
        )
        key = (await second.create_key()).key_metadata.arn
        grant = await second.create_grant(key_id=key, grantee_principal=arns[0], operations=["Decrypt"])
        old = await company.sign_on()
        assert (await safe.revoke_person(issuer=URL, subject=SUBJECT)).is_known
        await trio.sleep(120)  # The sessions' rows and the revocation's row are deleted.
        for client in (first, second):
            with pytest.raises(ENDED):
                await client.list_keys()
        for login in (assume, company.start):
            with pytest.raises(errors.AccessDeniedException, match="revoked"):
                await login()
        assert [one.grant_id for one in (await safe.list_grants_made_by(access_key_id=PERSON)).grants] == [
            grant.grant_id
        ]
        await safe.reinstate_person(issuer=URL, subject=SUBJECT)
        assert await is_accepted(await company.sign_on())
        assert not await is_accepted(old)
        assert not (await safe.revoke_person(issuer=URL, subject="never seen")).is_known
        with pytest.raises(errors.AccessDeniedException, match="revoked"):
            await company.start(sub="never seen")


async def test_o6_a_persons_access_key_passes_the_person_on_to_its_sessions_which_outlast_a_revocation(tmp_path):
    async with company_in(tmp_path) as company:
        safe = company.safe
        await company.bind("accounts", accounts_max=1)
        root = await company.client(await (await company.sign_on()).create_account(name="tenant"))
        account = (await root.sts.get_caller_identity()).account
        trust = trust_policy({"AWS": account})
        role = (await root.iam.create_role(role_name="app", assume_role_policy_document=trust)).role.arn
        await root.iam.put_role_policy(role_name="app", policy_name="p", policy_document=policy(allow("*")))
        await root.iam.create_user(user_name="app")
        await root.iam.put_user_policy(user_name="app", policy_name="p", policy_document=policy(allow("*")))
        user = await company.client((await root.iam.create_access_key(user_name="app")).access_key)

        async def assume(caller):
            return await company.client(
                (await caller.sts.assume_role(role_arn=role, role_session_name="a1")).credentials
            )

        sessions = [await company.client((await user.sts.get_session_token()).credentials), await assume(user)]
        sessions.append(await assume(sessions[-1]))
        await safe.revoke_person(issuer=URL, subject=SUBJECT)
        grants = set()
        for session in sessions:
            key = (await session.create_key()).key_metadata.arn
            grants.add(
                (await session.create_grant(key_id=key, grantee_principal=role, operations=["Decrypt"])).grant_id
            )
        made = (await sessions[-1].iam.create_access_key(user_name="app")).access_key.access_key_id
        assert {one.grant_id for one in (await safe.list_grants_made_by(access_key_id=PERSON)).grants} == grants
        assert made in {
            one.access_key_id for one in (await safe.list_access_keys()).access_keys if one.person == PERSON
        }


async def test_a_logout_ends_all_sessions_of_its_login_and_no_other(tmp_path):
    async with company_in(tmp_path) as company:
        await company.bind("read")
        earlier, latest, elsewhere = [await company.sign_on(secret=one) for one in (SECRET, SECRET, b"t" * 32)]
        await latest.end_session()
        assert [await is_accepted(one) for one in (earlier, latest, elsewhere)] == [False, False, True]
        with pytest.raises(errors.ValidationException, match="permanent"):
            await company.safe.end_session()


async def test_o7_a_session_is_as_old_as_its_binding(tmp_path):
    async with company_in(tmp_path) as company:
        await company.bind("daily")
        newer = await company.safe.create_access_key(account=ACCOUNT, operator=True)
        operator = await company.sign_on()
        with pytest.raises(errors.AccessDeniedException, match="newer key"):
            await operator.deactivate_access_key(access_key_id=newer.access_key_id)
        await operator.deactivate_access_key(access_key_id=ACCESS_KEY.access_key_id)


async def test_o7_a_key_with_a_limited_scope_expires_on_an_open_connection(tmp_path):
    async with company_in(tmp_path) as company:
        made = await company.safe.create_scoped_access_key(account=ACCOUNT, scope="daily", valid_seconds=60, name="job")
        job = await company.client(made)
        await trio.sleep(55)
        assert await is_accepted(job)
        await trio.sleep(6)
        for call in (job.list_nodes, partial(company.client, made)):
            with pytest.raises(errors.ExpiredTokenException, match="access key has expired"):
                await call()


async def test_one_person_cannot_use_up_a_bindings_sessions(tmp_path, monkeypatch):
    monkeypatch.setattr(operator_sessions, "PERSON_SESSIONS_MAX", 2)
    monkeypatch.setattr(operator_sessions, "BINDING_PEOPLE_MAX", 2)
    async with company_in(tmp_path) as company:
        await company.bind("daily")
        await company.bind("read", "others", claim_value="others")
        await company.start(iat=company.long_ago)
        await company.start()
        with pytest.raises(errors.ThrottlingException, match="at most 2 sessions"):
            await company.start()
        await company.start(sub="second")
        with pytest.raises(errors.LimitExceededException, match="2 people"):
            await company.start(sub="third")
        await company.start(sub="third", groups="others")
        await trio.sleep(71)
        await company.start()
