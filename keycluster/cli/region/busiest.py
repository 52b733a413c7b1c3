"""The lines of `keycluster status` about the busiest owners of keys and callers."""

from collections.abc import Iterator

from keycluster.cluster.wire.admin import BUSIEST_SECONDS, BusiestAccounts, CallRate


def busiest_lines(busiest: BusiestAccounts) -> Iterator[str]:
    for title, rates in (("owners of keys", busiest.owners), ("callers", busiest.callers)):
        if rates:
            yield f"busiest {title}:"
            yield from map(_line, rates)


def _line(rate: CallRate) -> str:
    name = f"{rate.account_name} ({rate.name})" if rate.account_name else rate.name
    text = f"  {name}: {rate.calls_per_second:,.1f} calls a second, {rate.calls:,} in {BUSIEST_SECONDS // 60} minutes"
    if rate.throttled:
        text += f", of which {rate.throttled:,} were throttled"
    return text + (f"; its limit is {rate.limit:,} a second" if rate.limit else "")
