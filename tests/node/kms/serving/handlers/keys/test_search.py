"""`SearchKeys` finds what a client would find with AWS's operations, and nothing that they would refuse it."""

import random
from contextlib import suppress

import msgspec
import pytest

from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.schema.records import Table
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.access import FoundKey, KeySummary, SearchKeysRequest
from keycluster.cluster.wire.errors import AccessDeniedException, InvalidMarkerException, ValidationException
from keycluster.node.kms.serving.framework.invocation import carry_out
from keycluster.node.kms.serving.handlers.keys import search as search_module
from tests.support.applying_context import with_slow_work
from tests.support.policy_region import ROOT, PolicyRegion, allow, deny

READS = ["kms:ListKeys", "kms:ListAliases", "kms:DescribeKey", "kms:ListResourceTags"]
RED = {"StringEquals": {"aws:ResourceTag/team": "red"}}
FILTERS = (
    {},
    {"text": "pay"},
    {"text": "PAYROLL-1"},
    {"text": "alias/db"},
    {"text": "lias"},
    {"tag_key": "team"},
    {"tag_key": "team", "tag_value": "red"},
    {"tag_key": "team", "tag_value": ""},
    {"key_state": "Enabled"},
    {"key_state": "Disabled", "text": "db"},
    {"key_state": "PendingDeletion"},
    {"key_state": "PendingImport"},
    {"origin": "EXTERNAL", "tag_key": "team"},
    {"key_manager": "CUSTOMER"},
)


@pytest.fixture(scope="module")
def region():
    """Has 24 keys of many sorts. Their descriptions contain the words that the searches look for."""
    region, chance = PolicyRegion(), random.Random(1)
    region.key(caller=region.other_root, tags=(wire.Tag(tag_key="team", tag_value="red"),))
    for number in range(24):
        statements = [allow("kms:*", ROOT), deny("kms:DescribeKey", "*")] if number % 7 == 0 else []
        team = chance.choice(["red", "blue", "", None])
        key = region.key(
            *statements,
            description="alias/db payroll Enabled Disabled PendingDeletion EXTERNAL team",
            tags=None if team is None else (wire.Tag(tag_key="team", tag_value=team),),
            origin="EXTERNAL" if number % 5 == 0 else None,
        )
        for name in chance.sample(["Payroll", "db", "old/db"], chance.randrange(3)):
            region.ask(wire.CreateAliasRequest(alias_name=f"alias/{name}-{number}", target_key_id=key))
        if number % 5 == 1:
            region.ask(wire.DisableKeyRequest(key_id=key))
        elif number % 10 in (0, 2):
            region.ask(wire.ScheduleKeyDeletionRequest(key_id=key))
    return region


def pages(region, caller, **fields):
    marker, more = None, True
    while more:
        page = region.ask(SearchKeysRequest(**fields, marker=marker), caller)
        yield page
        marker, more = page.next_marker, page.next_marker is not None


def search(region, caller=None, **fields):
    return [key for page in pages(region, caller, **fields) for key in page.keys]


def as_aws_shows(region, caller):
    for entry in region.ask(wire.ListKeysRequest(), caller).keys:
        parts = {}
        with suppress(AccessDeniedException):
            aliases = region.ask(wire.ListAliasesRequest(key_id=entry.key_id), caller).aliases
            parts["aliases"] = tuple(alias.alias_name for alias in aliases)
        with suppress(AccessDeniedException):
            metadata = region.ask(wire.DescribeKeyRequest(key_id=entry.key_id), caller).key_metadata
            parts["summary"] = KeySummary(**{name: getattr(metadata, name) for name in KeySummary.__struct_fields__})
        with suppress(AccessDeniedException):
            tags = region.ask(wire.ListResourceTagsRequest(key_id=entry.key_id), caller).tags
            parts["tags"] = {tag.tag_key: tag.tag_value for tag in tags}
        yield FoundKey(key_id=entry.key_id, key_arn=entry.key_arn, **parts)


def matches(key, text="", tag_key=None, tag_value=None, **metadata):
    names = [alias.lower() for alias in key.aliases or ()]
    text = text.lower()
    return (
        (not text or any(name.startswith(text) or text in name.removeprefix("alias/") for name in names))
        and (not tag_key or (tag_key in (key.tags or ()) and tag_value in (None, key.tags[tag_key])))
        and all(getattr(key.summary, name, None) == value for name, value in metadata.items())
    )


@pytest.mark.parametrize(
    ("name", "statements"),
    [
        ("all", [allow(READS)]),
        ("ids", [allow("kms:ListKeys")]),
        ("no-aliases", [allow(READS), deny("kms:ListAliases")]),
        ("no-tags", [allow(READS), deny("kms:ListResourceTags")]),
        ("red", [allow(READS[:2]), allow(READS[2:], Condition=RED)]),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_search_agrees_with_the_calls_that_its_caller_could_make(region, monkeypatch, name, statements):
    monkeypatch.setattr(search_module, "PAGE_KEYS", 10)
    monkeypatch.setattr(search_module, "SLICE_KEYS", 8)
    user = region.user(name, *statements)
    visible = list(as_aws_shows(region, user))
    for filters in FILTERS:
        expected = [key for key in visible if matches(key, **filters)]
        assert search(region, user, limit=7, **filters) == expected, filters
        assert expected or name != "all" or filters == {"text": "lias"}
        brief = [FoundKey(key_id=key.key_id, key_arn=key.key_arn, aliases=key.aliases) for key in expected]
        assert search(region, user, brief=True, **filters) == brief, filters


def test_pages_end_at_the_same_keys_whether_or_not_hidden_data_matches(region, monkeypatch):
    monkeypatch.setattr(search_module, "PAGE_KEYS", 10)
    user = region.user("prying", allow("kms:ListKeys"))
    nothing = list(pages(region, user, tag_key="absent", limit=1))
    assert [page.searched for page in nothing] == [10, 10, 4]
    for filters in FILTERS[1:]:
        assert list(pages(region, user, limit=1, **filters)) == nothing


def test_a_grant_lets_its_grantee_describe_one_key(region):
    user = region.user("grantee", allow("kms:ListKeys"))
    key = search(region, key_state="Enabled")[0]
    region.ask(
        wire.CreateGrantRequest(key_id=key.key_id, grantee_principal=user.principal, operations=("DescribeKey",))
    )
    [found] = search(region, user, key_state="Enabled")
    assert (found.summary, found.tags, found.aliases) == (key.summary, None, None)


def test_an_id_is_found_by_four_or_more_of_its_first_characters(region):
    key = search(region)[3]
    assert key in search(region, text=key.key_id[:4].upper())
    assert search(region, text=key.key_id) == [key]
    assert search(region, text=key.key_id[:3]) == search(region, text=key.key_id[1:]) == []


def test_a_slice_reads_few_rows_and_leaves_the_cache_alone(region):
    region.context.clear()
    operation, reads = OPERATIONS["SearchKeys"], []

    def run_slice(computed):
        region.machine.state.reads.clear()
        try:
            carry_out(
                operation,
                search_module.search_keys,
                region.root,
                region.context,
                SearchKeysRequest(),
                computed=computed,
            )
        finally:
            reads.append(sum(table == Table.KEYS for table, _ in region.machine.state.reads))

    with_slow_work(run_slice)
    assert len(reads) >= 3
    assert max(reads) <= search_module.SLICE_CANDIDATES
    assert not any(region.context.cache.get((Table.KEYS, key.key_id.encode())) for key in search(region))


def test_a_page_of_large_keys_ends_early(region, monkeypatch):
    whole = search(region)
    monkeypatch.setattr(search_module, "PAGE_BYTES", 2_000)
    sizes = [[len(msgspec.msgpack.encode(key)) for key in page.keys] for page in pages(region, None)]
    assert len(sizes) > 2
    assert all(sum(page[:-1]) < 2_000 for page in sizes)
    assert search(region) == whole


def test_bad_requests_are_rejected(region):
    with pytest.raises(AccessDeniedException, match="kms:ListKeys"):
        search(region, region.user("unlisted", allow(READS[1:])))
    with pytest.raises(ValidationException, match="TagKey"):
        search(region, tag_value="red")
    marker = next(pages(region, None, limit=1)).next_marker
    with pytest.raises(InvalidMarkerException):
        region.ask(SearchKeysRequest(marker=marker), region.other_root)


def test_the_last_use_is_shown_on_request_to_callers_who_may_get_it(region):
    lister = region.user("lister", allow(["kms:ListKeys", "kms:DescribeKey"]))
    reader = region.user("reader", allow(["kms:ListKeys", "kms:GetKeyLastUsage"]))
    for brief in (True, False):
        assert {key.last_use for key in search(region, lister, include_last_use=True, brief=brief)} == {None}
        assert {key.last_use for key in search(region, reader, brief=brief)} == {None}
        for key in search(region, reader, include_last_use=True, brief=brief):
            usage = region.ask(wire.GetKeyLastUsageRequest(key_id=key.key_id))
            assert key.last_use.tracking_start_date == usage.tracking_start_date
