"""The event loop only authorises an analysis and loads its rows. A thread, which reads no row, decides the rest."""

import pytest

from keycluster.cluster.authorisation.analysis import pages
from keycluster.cluster.authorisation.principals import Subject
from keycluster.cluster.schema.iam.inline_policies import PutUserPolicy
from keycluster.cluster.schema.keys.policies import PutKeyPolicy
from keycluster.cluster.wire import access
from keycluster.cluster.wire.operations import CreateGrantRequest, Tag
from keycluster.node.kms.serving.handlers.keys import search
from keycluster.simulations.region.environment.helpers import SimHelpers
from tests.support.context_on_memory import ACCOUNT
from tests.support.expensive_requests import document, largest
from tests.support.policy_region import OTHER_ROOT, ROOT, PolicyRegion, allow, deny, policy

FROM_ROWS = [
    *(
        {"StringEquals": {name: "none"}}
        for name in ("aws:PrincipalOrgID", "aws:ResourceOrgID", "aws:FederatedProvider")
    ),
    {"NumericGreaterThan": {"kms:TrailingDaysWithoutKeyUsage": 999}},
]
STATEMENTS = [allow("kms:*", ROOT), *(deny("kms:*", "*", Condition=condition) for condition in FROM_ROWS)]
CALL = access.RecordedCall(account=ACCOUNT, principal_id=ACCOUNT, action_name="kms:DisableKey")
REQUESTS = {
    "report": (1, lambda key: access.GetKeyAccessRequest(key_id=key)),
    "preview": (1, lambda key: access.PreviewKeyPolicyRequest(key_id=key, policy=policy(*STATEMENTS[1:]))),
    "calls": (1, lambda key: access.PreviewKeyPolicyRequest(key_id=key, policy=policy(*STATEMENTS), calls=(CALL,))),
    "key": (1, lambda key: simulation("kms:DisableKey", key)),
    "role": (2, lambda _: simulation("sts:AssumeRole", "role/app")),
    "search": (2, lambda _: access.SearchKeysRequest()),
}
"""Each request, after the number of permissions that the event loop checks for its caller."""


def simulation(action, resource):
    return access.SimulateAccessRequest(principal="role/app", action_name=action, resource=resource)


@pytest.fixture
def scene():
    region = PolicyRegion()
    ann = region.user("ann", allow("*"))
    region.session("app", allow("kms:*"))
    keys = [region.key(*STATEMENTS) for _ in range(8)]
    region.ask(CreateGrantRequest(key_id=keys[0], grantee_principal=OTHER_ROOT, operations=("Decrypt", "CreateGrant")))
    return region, ann, keys[0]


def run_jobs_with(monkeypatch, run):
    async def compute(_helpers, work):
        return run(work)

    monkeypatch.setattr(SimHelpers, "compute", compute)


@pytest.mark.parametrize("name", REQUESTS)
def test_the_loop_decides_each_permission_once_and_the_thread_reads_no_row(scene, monkeypatch, name):
    def noting(subject, question, *others):
        on_loop.append(question.action)
        return decide(subject, question, *others)

    def in_thread(work):
        before = len(on_loop)
        with monkeypatch.context() as patch:
            for method in ("get", "scan"):
                patch.setattr(type(region.machine.state), method, None)
            result = work()
        del on_loop[before:]
        return result

    (region, ann, key), (permissions, request), decide, on_loop = scene, REQUESTS[name], Subject.decide, []
    monkeypatch.setattr(Subject, "decide", noting)
    run_jobs_with(monkeypatch, in_thread)
    region.ask(request(key), ann)
    assert len(on_loop) == permissions, on_loop


@pytest.mark.parametrize(("name", "of_key"), [*((name, False) for name in REQUESTS), ("report", True)])
def test_a_permission_that_is_revoked_during_the_analysis_withholds_the_response(scene, monkeypatch, name, of_key):
    def revoking(work):
        on_key = PutKeyPolicy(key, policy(allow("kms:PutKeyPolicy", ROOT)))
        region.change(on_key if of_key else PutUserPolicy("ann", "own", policy(deny("*"))))
        return work()

    region, ann, key = scene
    run_jobs_with(monkeypatch, revoking)
    assert not region.may(ann, REQUESTS[name][1](key))


def all_pages(region, caller, request, **fields):
    found = [region.ask(request(**fields), caller)]
    while found[-1].next_marker:
        found.append(region.ask(request(**fields, marker=found[-1].next_marker), caller))
    return found


def test_a_report_is_complete_however_few_principals_a_page_loads(scene, monkeypatch):
    region, ann, key = scene
    (whole,) = all_pages(region, ann, access.GetKeyAccessRequest, key_id=key)
    monkeypatch.setattr(pages, "LOAD_STEPS", 0)
    parts = all_pages(region, ann, access.GetKeyAccessRequest, key_id=key)
    assert [part.principals for part in parts if part.principals] == [(one,) for one in whole.principals]


@pytest.mark.parametrize(("limit", "count"), [("JOB_STEPS", 1), ("JOB_KEYS", 1), ("PAGE_STEPS", 8)])
def test_a_search_is_complete_however_costly_its_policies_are(scene, monkeypatch, limit, count):
    region, ann, _ = scene
    (whole,) = all_pages(region, ann, access.SearchKeysRequest)
    monkeypatch.setattr(search, limit, 1)
    parts = all_pages(region, ann, access.SearchKeysRequest)
    assert (len(parts), tuple(key for part in parts for key in part.keys)) == (count, whole.keys)


@pytest.mark.parametrize("guess", ["secret", "wrong"])
def test_a_search_waits_for_the_thread_once_whether_or_not_a_hidden_tag_matches(monkeypatch, guess):
    region, jobs = PolicyRegion(), []
    ann = region.user("ann", allow("kms:ListKeys"))
    region.key(tags=(Tag(tag_key="secret", tag_value=""),))
    run_jobs_with(monkeypatch, lambda work: jobs.append(work) or work())
    assert (region.ask(access.SearchKeysRequest(tag_key=guess), ann).keys, len(jobs)) == ((), 1)


def test_only_a_large_new_key_policy_is_read_in_the_thread(monkeypatch):
    region, jobs = PolicyRegion(), []
    run_jobs_with(monkeypatch, lambda work: jobs.append(work) or work())
    for statements, count in (([], 0), (largest("IPv6 ranges"), 2)):  # The parser, and then the restrictions.
        region.key(policy=document(statements, "*"))
        assert len(jobs) == count


def test_large_keys_end_a_page_at_the_same_place_whether_or_not_a_hidden_tag_matches():
    region = PolicyRegion()
    ann, text = region.user("ann", allow("kms:ListKeys")), policy(allow("kms:*", ROOT)).ljust(32_000)
    for _ in range(30):
        region.key(policy=text, tags=(Tag(tag_key="secret", tag_value=""),))
    right, wrong = (
        [page.searched for page in all_pages(region, ann, access.SearchKeysRequest, tag_key=guess)]
        for guess in ("secret", "wrong")
    )
    assert (right, sum(right), len(right)) == (wrong, 30, 2)
