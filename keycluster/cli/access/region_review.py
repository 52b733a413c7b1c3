"""`keycluster account review --all-accounts`."""

import textwrap
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import anyio

from keycluster import KeyClient, errors
from keycluster.cluster.wire.admin import AccountEntry
from keycluster.cluster.wire.shape import Shape
from keycluster.review.findings import (
    CSV_COLUMNS,
    KINDS,
    NOT_COVERED,
    OF_GUARDRAIL,
    OF_OTHER_REGIONS,
    AccessReview,
    counted_items,
    csv_rows,
)
from keycluster.review.snapshot import Progress, Snapshot, read_snapshot

AT_ONCE: Final = 8
REGION_CSV_COLUMNS: Final = ("account", "name", *CSV_COLUMNS)


class ReviewedAccount(Shape, frozen=True, kw_only=True):
    account: str
    name: str | None = None
    review: AccessReview | None = None
    failure: str | None = None
    """The reason why there is no review."""

    @property
    def omissions(self) -> tuple[str, ...]:
        return (self.failure or "",) if self.review is None else self.review.left_out

    @property
    def title(self) -> str:
        return f"{self.name} ({self.account})" if self.name else self.account


async def review_all(
    client: KeyClient, analyse: Callable[[Snapshot], AccessReview], progress: Progress
) -> list[ReviewedAccount]:
    """Returns the accounts in order of id. A closed one has nothing to review."""
    pages = client.paginate(client.list_accounts, limit=1_000)
    accounts = [one async for page in pages for one in page.accounts if one.state != "Closed"]
    if accounts:  # An access key without the scope gets one error, instead of one for each account.
        await client.for_account(accounts[0].account).sts.get_caller_identity()
    waiting, reviewed, one_thread = iter(accounts), list[ReviewedAccount](), anyio.CapacityLimiter(1)

    async def review(entry: AccountEntry) -> ReviewedAccount:
        try:
            snapshot = await read_snapshot(client.for_account(entry.account), lambda _: None)
        except errors.KeyclusterError as error:
            return ReviewedAccount(account=entry.account, name=entry.name, failure=str(error))
        # In a thread, because the other accounts' calls would time out behind a large account's analysis.
        result = await anyio.to_thread.run_sync(analyse, snapshot, limiter=one_thread)
        return ReviewedAccount(account=entry.account, name=entry.name, review=result)

    async def work() -> None:
        for entry in waiting:
            reviewed.append(await review(entry))
            progress(f"Reviewed {len(reviewed):,} of {len(accounts):,} accounts")

    async with anyio.create_task_group() as group:
        for _ in range(AT_ONCE):
            group.start_soon(work)
    return sorted(reviewed, key=lambda one: one.account)


def region_csv_rows(reviewed: Sequence[ReviewedAccount]) -> Iterator[Sequence[str]]:
    for one in reviewed:
        rows = [("not-checked", one.account, "", "", one.failure or "")] if one.review is None else csv_rows(one.review)
        yield from ((one.account, one.name or "", *row) for row in rows)


def region_lines(reviewed: Sequence[ReviewedAccount], shown_max: int) -> Iterator[str]:
    """Yields the findings by kind, so that one public key isn't lost among a thousand accounts' unrotated ones."""
    done = [(one, one.review) for one in reviewed if one.review is not None]
    yield f"{len(done):,} accounts, {sum(review.key_count for _, review in done):,} keys reviewed"
    yield from (f"NOT REVIEWED: {one.title}: {one.failure}" for one in reviewed if one.review is None)
    omissions = [f"NOT CHECKED: {one.title}: {text}" for one, review in done for text in review.left_out]
    yield from _first(omissions, shown_max)
    if hidden := sum(review.trusted_findings for _, review in done):
        yield f"{hidden:,} findings for trusted principals are left out"
    for kind, title in KINDS.items():
        found = [(one, finding) for one, review in done for finding in review.findings if finding.kind == kind]
        items, accounts = counted_items((finding for _, finding in found), kind), {one.account for one, _ in found}
        yield from ("", f"{title}: {len(items):,}" + (f" in {len(accounts):,} accounts" if found else ""))
        lines = [f"  {one.title}: {finding.subject.split(':', 5)[-1]}: {finding.detail}" for one, finding in found]
        yield from _first(lines, shown_max)
    further = (text for text in (OF_OTHER_REGIONS, OF_GUARDRAIL) if any(text in one.not_covered for _, one in done))
    yield from ("", *textwrap.wrap(f"Never listed: {'; '.join((*further, NOT_COVERED))}.", 100))


def _first(lines: Sequence[str], most: int) -> Iterator[str]:
    yield from lines[:most]
    if len(lines) > most:
        yield f"  and {len(lines) - most:,} more, which --csv and --json list"
