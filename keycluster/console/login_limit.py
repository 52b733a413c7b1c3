"""A rate limit on failed logins, by source address."""

import ipaddress
from collections import OrderedDict
from typing import Final

FAILURES_MAX: Final = 20
WINDOW_S: Final = 60.0
SOURCES_MAX: Final = 10_000


class LoginLimit:
    """Counts an attempt when it starts, so that concurrent attempts are limited too, and refunds it on success."""

    def __init__(self) -> None:
        self._windows: OrderedDict[str, tuple[float, int]] = OrderedDict()
        """Each source's window start and its attempts in that window, oldest window first."""

    def admit(self, address: str, now: float) -> bool:
        while self._windows and next(iter(self._windows.values()))[0] + WINDOW_S <= now:
            self._windows.popitem(last=False)
        source = _source(address)
        start, attempts = self._windows.get(source, (now, 0))
        if attempts >= FAILURES_MAX:
            return False
        self._windows[source] = (start, attempts + 1)
        if len(self._windows) > SOURCES_MAX:
            self._windows.popitem(last=False)
        return True

    def refund(self, address: str) -> None:
        source = _source(address)
        if source in self._windows:
            start, attempts = self._windows[source]
            self._windows[source] = (start, max(attempts - 1, 0))


def _source(address: str) -> str:
    """Groups IPv6 addresses by their /64 network, all of which one machine may use."""
    if ":" not in address:
        return address
    parsed = ipaddress.IPv6Address(address.partition("%")[0])
    return str(parsed.ipv4_mapped or ipaddress.IPv6Network((parsed, 64), strict=False))
