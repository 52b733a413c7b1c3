"""A node extends a search to sessions, an alias's keys and a user's other names, or says what it couldn't reach."""

import pytest

from keycluster.trail.lookup import link_index, pages, paging
from keycluster.trail.lookup.link_index import LinkIndexes
from keycluster.trail.reading.account_files import AccountFiles
from keycluster.trail.reading.links import LINK_BYTES, SessionLinks
from keycluster.trail.reading.query import Query
from keycluster.trail.reading.sources import DirectorySource
from tests.support.trail.lookup.searches import all_pages, both_ways
from tests.support.trail.reading.delivered import ACCOUNT, OTHER, arn, moment
from tests.support.trail.reading.plain_records import event, on_key, root, write_files
from tests.support.trail.summaries import summarise

LEAKED, SESSION, CHAINED, FOREIGN = (
    f"{start}{letter * 16}" for start, letter in zip(("AKIA", *["ASIA"] * 3), "ABCD", strict=True)
)
OLD_KEY, NEW_KEY = (arn(f"{digit * 8}-12ab-34cd-56ef-1234567890ab") for digit in "12")
USERS = f"arn:aws:iam::{ACCOUNT}:user/"


def by(access_key_id):
    return {"userIdentity": root(access_key_id=access_key_id)}


def user(name, unique_id):
    return {"userIdentity": {"type": "IAMUser", "accountId": ACCOUNT, "arn": USERS + name, "principalId": unique_id}}


def starts(access_key_id, account=ACCOUNT):
    session = {"arn": f"arn:aws:sts::{account}:assumed-role/r/s"}
    return {"responseElements": {"credentials": {"accessKeyId": access_key_id}, "assumedRoleUser": session}}


@pytest.fixture
def trail(tmp_path):
    """The day of the month identifies each record."""
    alias, ids = {"aliasName": "alias/cards"}, {"uniqueIds": [{"arn": f"{USERS}ann", "id": "AIDAANN"}]}
    write_files(
        tmp_path,
        event(
            "2025-12-01",
            "sts:GetSessionToken",
            **by(LEAKED),
            responseElements={"credentials": {"accessKeyId": SESSION}},
        ),
        event("2025-12-02", "sts:AssumeRole", **by(SESSION), **starts(CHAINED)),
        event("2025-12-03", "CreateAlias", alias, resources=on_key(OLD_KEY)),
        event("2025-12-04", "Decrypt", **by(CHAINED), resources=on_key(OLD_KEY)),
        event("2025-12-05", "UpdateAlias", alias, resources=on_key(NEW_KEY)),
        event("2025-12-06", "Decrypt", **user("ann", "AIDAANN"), resources=on_key(NEW_KEY)),
        event("2025-12-07", "iam:UpdateUser", {"userName": "ann", "newUserName": "anna"}, chain=ids),
        event("2025-12-08", "Encrypt", **user("anna", "AIDAANN")),
        event("2025-12-09", "iam:UpdateUser", {"userName": "bo", "newUserName": "bob"}),
        event("2025-12-10", "iam:TagUser", {"userName": "ann"}, chain=ids),
    )
    return tmp_path


def search(directory, **fields):
    found = list(all_pages(DirectorySource(directory), max_results=2, **fields))
    days = [int((one.event_time - moment("2025-11-30").timestamp()) // 86_400) for page in found for one in page.events]
    return days[::-1], " ".join(found[-1].notes), " ".join(found[-1].omissions)


@pytest.mark.parametrize("is_hurried", [False, True], ids=["full pages", "one file a page"])
@pytest.mark.parametrize(
    ("fields", "days", "note", "omission"),
    [
        ({"principal": LEAKED}, [1, 2, 4], "included: 2", ""),
        ({"principal": LEAKED, "start_time": moment("2025-12-04").timestamp()}, [4], "included: 2", ""),
        ({"principal": LEAKED, "own_calls_only": True}, [1], "deactivation", ""),
        ({"key": "alias/cards", "operation": "Decrypt"}, [4, 6], "has pointed to 2 keys", ""),
        ({"key": f"arn:aws:kms:us-east-1:{ACCOUNT}:alias/cards"}, [3, 4, 5, 6], "has pointed to 2 keys", ""),
        ({"key": f"arn:aws:kms:us-east-1:{OTHER}:alias/cards"}, [], "", "No record shows its key"),
        ({"key": "alias/older", "alias_key": NEW_KEY}, [5, 6], "stands for the key", ""),
        ({"principal": "user/anna"}, [6, 8], "ann to anna", ""),
        ({"principal": "ann"}, [6, 8], "ann to anna", ""),
        ({"principal": "user/bob"}, [], "", "bo to bob"),
        ({"principal": f"arn:aws:iam::{OTHER}:role/api"}, [], "", f"only the trail of account {OTHER}"),
        ({"key": NEW_KEY.replace("us-east-1", "eu-west-1")}, [], "", "trail of region eu-west-1"),
        ({"key": f"mrk-{'0' * 32}"}, [], "multi-Region key", "has no key with this id"),
        ({"key": NEW_KEY.replace(ACCOUNT, OTHER)}, [], "", f"only the trail of its account, {OTHER}"),
        ({"resource": "user/anna"}, [7, 10], "ann to anna", ""),
    ],
)
def test_filters_are_extended(trail, monkeypatch, *, fields, days, note, omission, is_hurried):
    monkeypatch.setattr(paging, "WORK_MIN", 0 if is_hurried else 1 << 40)
    for way in both_ways(trail):
        found, notes, omissions = search(trail, **way, **fields)
        assert (found, bool(notes), bool(omissions)) == (days, bool(note), bool(omission))
        assert note in notes
        assert omission in omissions


def test_a_later_search_sees_a_file_that_was_delivered_late(trail):
    links = LinkIndexes()
    assert search(trail, links=links, principal=LEAKED)[2] == ""
    write_files(trail, event("2025-12-03", "sts:AssumeRole", **by(CHAINED), **starts(FOREIGN, OTHER)))
    assert f"in the trail of {OTHER}" in search(trail, links=links, principal=LEAKED)[2]


def test_a_later_search_reads_no_file_for_its_links_again(trail, monkeypatch):
    links, start_time = LinkIndexes(), moment("2026-01-01").timestamp()
    first = search(trail, links=links, principal=LEAKED, start_time=start_time)
    monkeypatch.setattr(DirectorySource, "read", lambda *_: pytest.fail("a file was read"))
    assert search(trail, links=links, principal=LEAKED, start_time=start_time) == first


def test_an_alias_change_in_a_late_file_of_an_old_merged_day_is_followed(trail):
    write_files(trail, *(event(f"2026-01-{day:02}", "Encrypt") for day in range(1, 32)))
    summarise(trail)
    write_files(trail, event("2025-12-02", "CreateAlias", {"aliasName": "alias/late"}, resources=on_key(NEW_KEY)))
    assert search(trail, key="alias/late", operation="Decrypt")[::2] == ([6], "")


def test_only_days_that_all_nodes_had_delivered_are_not_listed_again(trail):
    links, now = LinkIndexes(), moment("2025-12-11").timestamp()

    def keys_after(seconds, delivered_until):
        index = links.of(ACCOUNT, sessions=SessionLinks.NONE, uses_summaries=True)
        files, at = AccountFiles(DirectorySource(trail), "us-east-1", ACCOUNT), now + seconds
        list(index.refresh(files, asked_at=at, now=at, delivered_until=moment(delivered_until).timestamp()))
        return index.links.extend(Query(key="alias/late"), accounts=[ACCOUNT]).query.keys

    assert keys_after(0, "2025-12-05T23:59") == set()
    for day, key in (("2025-12-04", OLD_KEY), ("2025-12-05", NEW_KEY)):
        write_files(trail, event(day, "UpdateAlias", {"aliasName": "alias/late"}, resources=on_key(key)))
    assert keys_after(1, "2025-12-11") == {NEW_KEY}
    assert keys_after(link_index.LISTING_KEPT_S, "2025-12-11") == {OLD_KEY, NEW_KEY}


def test_sessions_do_not_crowd_out_aliases(trail):
    write_files(trail, *(event("2025-12-20", "sts:AssumeRole", **starts(f"ASIA{n:016}")) for n in range(9)))
    assert search(trail, links=LinkIndexes(5 * LINK_BYTES), key="alias/cards")[::2] == ([3, 4, 5, 6], "")


def test_links_beyond_the_memory_limit_are_reported(trail):
    days, _, omissions = search(trail, links=LinkIndexes(4 * LINK_BYTES), principal=LEAKED)
    assert (days, "before 2025-12-03 aren't followed" in omissions) == ([1], True)


def test_links_that_take_too_long_are_reported(trail, monkeypatch):
    monkeypatch.setattr(paging, "WORK_MIN", 0)
    monkeypatch.setattr(pages, "LINK_PAGES_MAX", 2)
    assert search(trail, principal=LEAKED)[2] == pages.LINKS_UNFINISHED_TEXT


def test_a_damaged_file_outside_the_period_is_reported(trail):
    min(trail.rglob("*.gz")).write_bytes(b"junk")
    days, _, omissions = search(trail, principal=LEAKED, start_time=moment("2025-12-04").timestamp())
    assert (days, "damaged files" in omissions) == ([], True)


def test_a_repaired_file_is_read_again(trail):
    links, file = LinkIndexes(), min(trail.rglob("*.gz"))
    content = file.read_bytes()
    file.write_bytes(b"junk")
    for _ in range(2):
        assert "damaged files are missing: 1 " in search(trail, links=links, principal=LEAKED)[2]
    file.write_bytes(content)
    assert search(trail, links=links, principal=LEAKED)[::2] == ([1, 2, 4], "")
