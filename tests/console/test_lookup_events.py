"""`LookupEvents`, `GetUsage` and `VerifyTrail` in a real region, with boto3 and `KeyClient`."""

import json
import re
import time

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from keycluster import Credentials, errors
from keycluster.cli.main import main
from tests.support.policy_region import allow
from tests.support.region.delivered_events import all_events, delivered
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow
ENCRYPTS = [{"AttributeKey": "EventName", "AttributeValue": "Encrypt"}]


def cloudtrail(site, credentials):
    return boto3.client(
        "cloudtrail",
        endpoint_url=site.region.nodes("us-east-1")[0].aws,
        region_name="us-east-1",
        aws_access_key_id=credentials.access_key_id,
        aws_secret_access_key=credentials.secret_access_key,
        config=Config(parameter_validation=False, retries={"max_attempts": 10}),
    )


@pytest.fixture(scope="module")
def used(site):
    """An account whose root has encrypted five times, and its key's ARN."""
    account = site.new_account()
    key = account.client.create_key().key_metadata.arn
    account.client.generate_random(number_of_bytes=1)  # A call without a key.
    for _ in range(5):
        account.client.encrypt(key_id=key, plaintext=b"x")
    delivered(site.operator.client, account.client, 5, operation="Encrypt", result="success")
    return account, key


def test_boto3_pages_through_the_accounts_events(site, used):
    account, key = used
    paginator = cloudtrail(site, account.root).get_paginator("lookup_events")
    pages = paginator.paginate(LookupAttributes=ENCRYPTS, PaginationConfig={"PageSize": 2})
    events = [event for page in pages for event in page["Events"]]
    assert [one["EventId"] for one in events] == [
        one.event_id for one in all_events(account.client, operation="Encrypt")
    ]
    event = events[0]
    assert (event["Username"], event["ReadOnly"], event["AccessKeyId"]) == ("root", "true", account.root.access_key_id)
    assert event["Resources"] == [{"ResourceType": "AWS::KMS::Key", "ResourceName": key}]
    assert json.loads(event["CloudTrailEvent"])["eventID"] == event["EventId"]
    own = delivered(site.operator.client, account.client, operation="LookupEvents")
    assert {one.event_source for one in own} == {"cloudtrail.amazonaws.com"}


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"LookupAttributes": ENCRYPTS * 2}, "InvalidLookupAttributes"),
        ({"LookupAttributes": [{"AttributeKey": "Colour", "AttributeValue": "x"}]}, "InvalidLookupAttributes"),
        ({"StartTime": 2, "EndTime": 1}, "InvalidTimeRange"),
        ({"StartTime": -1}, "InvalidTimeRange"),
        ({"MaxResults": 51}, "InvalidMaxResults"),
        ({"NextToken": "nonsense"}, "InvalidNextToken"),
        ({"EventCategory": "data"}, "InvalidEventCategory"),
    ],
)
def test_invalid_requests_get_cloudtrails_errors(site, used, fields, code):
    with pytest.raises(ClientError, match=f"{code}Exception"):
        cloudtrail(site, used[0].root).lookup_events(**fields)


def test_the_latest_valid_time_finds_everything(used):
    assert all_events(used[0].client, end_time=253_370_764_800, operation="CreateKey")


def test_another_account_sees_nothing_and_cannot_use_the_token(site, used):
    account, key = used
    other, token = site.new_account(), account.client.lookup_events(key=key, max_results=1).next_token
    assert all_events(other.client, key=key) == []
    for client, filters in ((other.client, {"key": key}), (account.client, {})):
        with pytest.raises(errors.InvalidNextTokenException):
            client.lookup_events(**filters, next_token=token)


def test_each_operation_needs_its_own_permission(site, used):
    account, key = used
    nobody = account.user("nobody", allow("kms:*"))
    with pytest.raises(ClientError, match="AccessDenied"):
        cloudtrail(site, nobody).lookup_events()
    auditor = site.client(account.user("auditor", allow("cloudtrail:Lookup*")))
    assert all_events(auditor, key=key)
    denied = site.client(account.user("denied", allow("*"), allow("cloudtrail:*", Effect="Deny")))
    for call in (auditor.get_usage, auditor.verify_trail, denied.lookup_events):
        with pytest.raises(errors.AccessDeniedException):
            call()


def test_usage_counts_the_accounts_calls_and_pages_its_keys(used):
    account, key = used
    usage = wait_for(lambda: (found := account.client.get_usage(limit=1)).months and found)
    assert (len(usage.months), usage.key_count) == (12, 2)
    assert usage.keys[0].key_id == key.rpartition("/")[2]
    assert {one.operation: one.calls - one.refused for one in usage.keys[0].operations}["Encrypt"] == 5
    rest = account.client.get_usage(marker=usage.next_marker)
    assert ([one.key_id for one in rest.keys], rest.next_marker) == ([""], None)
    with pytest.raises(errors.ValidationException):
        account.client.get_usage(month="2001-01")


def test_verification_covers_the_callers_files_only(site, used):
    broken = site.new_account()
    broken.client.generate_random(number_of_bytes=1)
    delivered(site.operator.client, broken.client, operation="GenerateRandom")
    next((site.region.folder / "objects/AWSLogs" / broken.id / "CloudTrail").rglob("*.gz")).write_bytes(b"x")
    report = wait_for(lambda: (found := broken.client.verify_trail()).verdict and found)
    assert report.verdict == "broken"
    assert all(broken.id in finding.file for finding in report.findings)
    report = wait_for(lambda: (found := used[0].client.verify_trail()).verdict and found)
    assert (report.verdict, report.findings, report.files > 0) == ("sound", (), True)


def test_a_call_at_the_aws_api_is_never_the_consoles(site):
    account = site.new_account()
    client = cloudtrail(site, account.root)

    def rename(request, **_rest):
        request.headers["User-Agent"] = "keycluster-console"

    client.meta.events.register("before-send.*.*", rename)
    client.describe_trails()
    client.lookup_events()
    delivered(site.operator.client, account.client, operation="DescribeTrails")
    shown = all_events(account.client, operation="LookupEvents", hide_console_reads=True)
    assert any("keycluster-console" in one.cloud_trail_event for one in shown)


def test_only_an_unknown_caller_is_an_omission(site):
    account, other = site.new_account(), site.new_account()
    account.user("idle")
    for principal, count in (("user/idle", 0), (account.root.access_key_id, 0), (other.root.access_key_id, 1)):
        page = account.client.lookup_events(principal=principal, operation="Sign", own_calls_only=True)
        assert (len(page.omissions), page.search_version) == (count, 4)


@pytest.fixture
def damaged(site):
    account = site.new_account()
    account.client.generate_random(number_of_bytes=1)
    files = site.region.folder / "objects/AWSLogs" / account.id / "CloudTrail"
    delivered(site.operator.client, account.client, operation="GenerateRandom")
    sound = min(files.rglob("*.gz"))
    sound.with_name(f"{sound.name.rpartition('_')[0]}_{'0' * 16}.json.gz").write_bytes(b"x")
    return account


def test_the_aws_api_fails_if_a_damaged_file_may_have_events_of_the_period(site, damaged):
    client = cloudtrail(site, damaged.root)
    with pytest.raises(ClientError, match="damaged audit file"):
        client.lookup_events()
    client.lookup_events(StartTime=time.time() + 120)


def test_commands_report_the_same_through_the_api_as_on_files(site, damaged, tmp_path, capsys):
    keys = {"access_key_id": damaged.root.access_key_id, "secret_access_key": damaged.root.secret_access_key}
    (tmp_path / "endpoints.json").write_text(json.dumps(site.region.read() | keys))
    assert main(["audit", "usage", "--dir", str(tmp_path), "--json"]) == 1
    assert main(["audit", "query", "--dir", str(tmp_path), "--json"]) == 1
    assert re.search(r"until [-\d]+ [:\d]+ UTC\.$", capsys.readouterr().err, re.MULTILINE)


def test_operators_find_the_custody_changes_of_all_accounts(site, used):
    (tenant, _), operator = used, site.operator.client

    def credentials(key):
        return Credentials(key.access_key_id, key.secret_access_key)

    thief = credentials(operator.create_access_key(account="666666666666", operator=True))
    account = tenant.client.create_key().key_metadata.aws_account_id
    daily = credentials(operator.create_scoped_access_key(account=account, scope="daily"))
    planted = site.client(thief).create_access_key(account=account).access_key_id
    for client in (operator, site.client(daily)):
        for custody_only in (True, None):
            (event,) = delivered(operator, client, principal=thief.access_key_id, custody_only=custody_only)
            assert planted in event.cloud_trail_event
        assert client.lookup_events(custody_only=True).omissions == ()
    assert [one.principal for one in delivered(operator, tenant.client, resource=planted)] == ["666666666666"]
    assert all_events(tenant.client, principal=thief.access_key_id) == []
    with pytest.raises(errors.AccessDeniedException):
        tenant.client.lookup_events(custody_only=True)

    # The scope `daily` can't read the calls of the account that its key is in.
    page = site.client(daily).lookup_events(operation="Encrypt")
    assert page.events == ()
    assert "scope" in page.omissions[0]
    with pytest.raises(ClientError, match="scope daily"):
        cloudtrail(site, daily).lookup_events()
