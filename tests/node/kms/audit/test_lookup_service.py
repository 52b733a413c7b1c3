"""The node's side of trail lookups, with scripted helper processes: fairness, failures and the report cache."""

from contextlib import asynccontextmanager
from itertools import product
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import trio

from keycluster.cluster.environment import HelperFailed, LookupLimits
from keycluster.cluster.wire.errors import KMSInternalException, OperationNotPermittedException
from keycluster.cluster.wire.trail import LookupEventsRequest, LookupEventsResponse
from keycluster.node.kms.audit import lookup_messages as messages
from keycluster.node.kms.audit.lookup_service import FRESH_S_MIN, IDLE_S, LINGER_S, ReportParts, TrailLookup
from keycluster.node.kms.config import AuditConfig


class Helpers:
    """Takes `seconds` for each task, and then fails if `fails` is set."""

    def __init__(self):
        self.started, self.running, self.accounts, self.seconds, self.fails = 0, 0, [], 0.3, False
        self.last = messages.Finished()

    @asynccontextmanager
    async def open(self, module):
        replies = [messages.Ready()]

        async def send(message):
            question = msgspec.msgpack.decode(message, type=messages.Task).question
            self.accounts.append(question.account)
            await trio.sleep(self.seconds)
            if self.fails:
                raise HelperFailed("it has exited")
            is_search = isinstance(question, messages.Search)
            replies.append(messages.SearchPage(LookupEventsResponse(events=()), "") if is_search else self.last)

        async def receive():
            return msgspec.msgpack.encode(replies.pop(0))

        self.started, self.running = self.started + 1, self.running + 1
        try:
            yield SimpleNamespace(send=send, receive=receive, is_outdated=False)
        finally:
            self.running -= 1


@asynccontextmanager
async def running(members=1, **limits):
    helpers = Helpers()
    config = SimpleNamespace(region="r", node="n1", data=Path("data"), audit=AuditConfig())
    lookup = TrailLookup(config, helpers.open, LookupLimits(**limits), members=lambda: members)
    async with trio.open_nursery() as nursery:
        await nursery.start(lookup.run)
        yield helpers, lambda question: lookup.ask(msgspec.msgpack.encode(question))
        nursery.cancel_scope.cancel()


def search(account, **fields):
    return messages.Search(account, LookupEventsRequest(), **fields)


async def test_an_account_with_many_searches_delays_another_by_one(autojump_clock):
    async with running() as (helpers, ask), trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(ask, search("greedy"))
        await trio.sleep(0.1)
        await ask(search("other"))
    assert helpers.accounts.index("other") == 1


@pytest.mark.parametrize("fault", [{"fails": True}, {"seconds": 1e6}], ids=["dies", "hangs"])
async def test_a_failed_search_process_is_replaced_and_an_idle_one_exits(autojump_clock, fault):
    async with running() as (helpers, ask):
        vars(helpers).update(fault)
        with pytest.raises(KMSInternalException):
            await ask(search("a"))
        helpers.fails, helpers.seconds = False, 0
        await ask(search("a"))
        await ask(search("a"))
        assert (helpers.started, helpers.running) == (2, 1)
        await trio.sleep(IDLE_S + 1)
        assert helpers.running == 0


async def test_a_partial_trail_is_refused_where_it_would_mislead(autojump_clock):
    async with running(members=3) as (_, ask):
        with pytest.raises(OperationNotPermittedException):
            await ask(search("a", needs_all_files=True))
        with pytest.raises(KMSInternalException, match="only at node n2"):
            await ask(search("a", previous_node="n2"))


async def test_polling_gets_the_cached_report_and_recomputes_it_rarely(autojump_clock):
    async with running() as (helpers, ask):
        helpers.seconds, seen = 5, []
        for second in range(70):
            answer = await ask(messages.CountUsage("a", float(second), (), may_refresh=True))
            seen.append(msgspec.msgpack.decode(answer, type=ReportParts).status.computed_at)
            await trio.sleep(1)
        other = await ask(messages.CountUsage("b", 99.0, (), may_refresh=True))
    assert helpers.accounts == ["a", "a", "b"]
    assert (seen[0], seen[10], seen[-1] > 0, None in seen[10:]) == (None, 0, True, False)
    assert msgspec.msgpack.decode(other, type=ReportParts).status.computed_at is None


async def test_a_report_is_soon_computed_again_after_its_store_has_failed(autojump_clock):
    async with running() as (helpers, ask):
        helpers.seconds, helpers.last = 120, messages.Failed("ThrottlingException", messages.UNREADABLE_TEXT)
        for month in ("", "", "2027-01"):
            await ask(messages.CountUsage("a", 1.0, (), may_refresh=True, only_month=month))
            await trio.sleep(helpers.seconds + FRESH_S_MIN)
    assert helpers.accounts == ["a"] * 3


async def test_a_report_from_summaries_is_not_served_to_a_caller_who_refuses_them(autojump_clock):
    async with running() as (_, ask):
        await ask(messages.CountUsage("a", 1.0, (), may_refresh=True))
        answer = await ask(messages.CountUsage("a", 2.0, (), may_refresh=True, no_summaries=True))
    assert msgspec.msgpack.decode(answer, type=ReportParts).status.computed_at == 2.0


@pytest.mark.parametrize("cache_bytes", [1 << 20, 0], ids=["cached", "evicted"])
async def test_neither_other_days_nor_eviction_shortens_the_pause(autojump_clock, cache_bytes):
    async def status(account, days):
        answer = await ask(messages.Verify(account, float(days), days, None, None))
        return msgspec.msgpack.decode(answer, type=ReportParts).status

    async with running(cache_bytes=cache_bytes) as (helpers, ask):
        assert (await status("a", 1)).computed_at == 1
        await status("b", 1)
        for days in (2, 1, 2, 1):
            found = await status("a", days)
            is_cached = days == 1 and cache_bytes > 0
            assert (found.computed_at, found.is_running) == ((1, False) if is_cached else (None, True))
        assert helpers.accounts == ["a", "b"]
        await trio.sleep(FRESH_S_MIN)
        assert (await status("a", 2)).computed_at == 2


async def test_callers_that_poll_for_different_days_take_turns(autojump_clock):
    seen = set()
    async with running() as (_, ask):
        for days in 15 * (1, 7):
            response = await ask(messages.Verify("a", float(days), days, None, None))
            seen.add(msgspec.msgpack.decode(response, type=ReportParts).status.computed_at)
            await trio.sleep(days // 7)
    assert seen == {None, 1, 7}


@pytest.mark.parametrize("reports", [1, 2])
async def test_only_as_many_reports_run_as_the_budget_allows(autojump_clock, reports):
    async with running(reports=reports) as (helpers, ask):
        helpers.seconds = 100
        for account in "abc":
            await ask(messages.CountUsage(account, 0.0, (), may_refresh=True))
        assert helpers.running == reports


async def test_reports_that_follow_each_other_share_a_process(autojump_clock):
    async with running(reports=1) as (helpers, ask):
        for account in "abc":
            await ask(messages.CountUsage(account, 0.0, (), may_refresh=True))
        assert (helpers.started, helpers.accounts) == (1, list("abc"))
        await trio.sleep(LINGER_S + 1)
        assert helpers.running == 0


async def test_other_months_shorten_no_pause_except_the_auditors(autojump_clock):
    async with running() as (helpers, ask):
        helpers.seconds = 100
        for month, is_audit, count in (("01", False, 1), ("02", False, 1), ("02", True, 2)):
            await ask(messages.CountUsage("a", 0.0, (), may_refresh=True, only_month=month, is_audit=is_audit))
            await trio.sleep(101)
            assert len(helpers.accounts) == count


async def test_two_accounts_cannot_fill_the_queue_of_reports(autojump_clock):
    async with running() as (helpers, ask):
        helpers.seconds = 100
        for account, month, by_owner, no_summaries in product("ab", range(1, 13), (False, True), (False, True)):
            fields = {"only_month": f"{month:02}", "by_owner": by_owner, "no_summaries": no_summaries}
            await ask(messages.CountUsage(account, 0.0, (), may_refresh=True, **fields))
        await ask(messages.CountUsage("c", 0.0, (), may_refresh=True))
        await trio.sleep(1_000)
    assert "c" in helpers.accounts


async def test_a_stale_report_that_waits_for_another_month_counts_as_running(autojump_clock):
    async def status(month, now):
        answer = await ask(messages.CountUsage("a", now, (), may_refresh=True, only_month=month))
        found = msgspec.msgpack.decode(answer, type=ReportParts).status
        return found.computed_at, found.is_running

    async with running() as (helpers, ask):
        await status("01", 1.0)
        await trio.sleep(FRESH_S_MIN)
        helpers.seconds = 5
        await status("02", 2.0)
        assert await status("01", 3.0) == (1.0, True)
        helpers.seconds = 0
        await trio.sleep(5)
        assert (await status("01", 4.0))[1] is False
