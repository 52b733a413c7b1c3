"""Resolves host names when name servers may be slow or down.

With its first name server dead, glibc responds after 5 s, which is longer than most attempts to connect may take. So:

- A lookup runs in a thread that belongs to no attempt. Concurrent attempts share it, and later ones get its result.
- It has its own timeout, and an attempt's timeout stops meanwhile (`excluding_lookups`).
- If it is slow or fails, the last known addresses are used. That is safe, because no server is trusted for its address.
"""

import ipaddress
import os
import socket
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final, Protocol

import msgspec

from keycluster.cluster.backoff import Backoff
from keycluster.host.dialling.clock import monotonic
from keycluster.host.dialling.threads import start_helper

LOOKUP_S_MAX: Final = 30.0
"""Enough for glibc, which tries up to three name servers twice, for 5 s each."""
PATIENCE_S: Final = 0.2
"""The time for which a lookup is awaited if the host has known addresses."""
POLL_S_MIN: Final = 0.001
POLL_S_MAX: Final = 0.05
LOOKUPS_MAX: Final = 256
HOSTS_MAX: Final = 4_096
ADDRESSES_MAX: Final = 32

Addresses = tuple[str, ...]


class Timeout(Protocol):
    """A cancel scope of trio or anyio."""

    deadline: float


@dataclass(slots=True)
class LookupDelay:
    """A `Timeout` that only measures, for a task that waits for another task's attempt."""

    deadline: float = 0.0
    """The seconds by which lookups postpone a deadline. A pending lookup counts as `LOOKUP_S_MAX`."""


_TIMEOUTS: Final = ContextVar[tuple[Timeout, ...]]("timeouts that exclude lookups", default=())


@contextmanager
def excluding_lookups(timeout: Timeout) -> Iterator[None]:
    """Extends the timeout by the time that the block waits for name resolution."""
    token = _TIMEOUTS.set((*_TIMEOUTS.get(), timeout))
    try:
        yield
    finally:
        _TIMEOUTS.reset(token)


@dataclass(slots=True)
class _Lookup:
    deadline: float
    """The monotonic time at which callers stop waiting."""
    done: threading.Event = field(default_factory=threading.Event)
    failure: str = "the name servers don't respond"
    errno: int = socket.EAI_AGAIN

    async def wait(self, deadline: float, sleep: Callable[[float], Awaitable[None]]) -> None:
        """Polls, which works on every event loop, and leaves the thread no reference to one that may have closed."""
        backoff = Backoff(first_s=POLL_S_MIN, longest_s=POLL_S_MAX)
        with _timeouts_stopped():
            while not self.done.is_set() and monotonic() < deadline:
                await sleep(backoff.take())


class Resolver:
    """Resolves names through the operating system, and remembers the results. Any thread or event loop may use it."""

    def __init__(self) -> None:
        self._known: dict[str, Addresses] = {}
        """Each host's addresses, least recently resolved first."""
        self._inherited: set[str] = set()
        """The hosts whose addresses come from an earlier process, until their first lookup ends."""
        self.forget_threads()

    def forget_threads(self) -> None:
        """Resets the state that a forked child must not inherit."""
        self._lock, self._saving = threading.Lock(), threading.Lock()
        self._lookups: dict[str, _Lookup] = {}
        self._save: Callable[[bytes], None] | None = None
        self._is_saved = True
        self._process = os.getpid()

    def restore(self, saved: bytes, save: Callable[[bytes], None] | None = None) -> None:
        """Loads the addresses that an earlier process passed to its `save`. Ignores damaged content.

        `save` is called in a lookup's thread after addresses have changed, and may raise OSError.
        """
        self._save = save
        with self._lock, suppress(ValueError, msgspec.MsgspecError):
            for host, addresses in msgspec.json.decode(saved, type=dict[str, Addresses]).items():
                if addresses and all(map(_is_ip_address, addresses)) and len(self._known) < HOSTS_MAX:
                    self._inherited |= {host} - self._known.keys()
                    self._known.setdefault(host, addresses)

    async def resolve(self, host: str, sleep: Callable[[float], Awaitable[None]]) -> Addresses:
        """Returns the host's IP addresses, best first. `sleep` is the event loop's. Raises `socket.gaierror`."""
        if _is_ip_address(host):
            return (host,)
        lookup = self._start(host)
        await lookup.wait(lookup.deadline, sleep)
        return self._result(host, lookup)

    async def refresh(self, host: str, sleep: Callable[[float], Awaitable[None]]) -> None:
        """Waits for the first lookup of a host with restored addresses, for callers that can't try again later."""
        if host in self._inherited:
            lookup = self._start(host)
            await lookup.wait(monotonic() + LOOKUP_S_MAX, sleep)

    def is_pending(self, host: str) -> bool:
        """Whether the host has no address yet, and a lookup is in flight."""
        return host in self._lookups and host not in self._known

    def resolve_blocking(self, host: str, timeout_s: float) -> Addresses:
        """Like `resolve`, but blocks, for at most `timeout_s`."""
        if _is_ip_address(host):
            return (host,)
        lookup = self._start(host)
        lookup.done.wait(min(timeout_s, lookup.deadline - monotonic()))
        return self._result(host, lookup)

    def _start(self, host: str) -> _Lookup:
        if self._process != os.getpid():  # A fork that skips Python's hooks, as uWSGI's does.
            self.forget_threads()
        with self._lock:
            if host not in self._lookups and len(self._lookups) < LOOKUPS_MAX:
                lookup = _Lookup(monotonic() + (PATIENCE_S if host in self._known else LOOKUP_S_MAX))
                with suppress(RuntimeError):  # The process can't start any more threads.
                    start_helper(lambda: self._look_up(host, lookup), "lookup")
                    self._lookups[host] = lookup
            return self._lookups.get(host) or _Lookup(0.0, failure="too many lookups are in flight")

    def _result(self, host: str, lookup: _Lookup) -> Addresses:
        with self._lock:
            if host in self._known:
                return self._known[host]
        raise socket.gaierror(lookup.errno, f"the host name can't be resolved: {lookup.failure}")

    def _look_up(self, host: str, lookup: _Lookup) -> None:
        try:
            found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
            # Unlike the plain address, `getnameinfo` keeps the zone of a link-local one.
            numeric = (socket.getnameinfo(one[4], socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)[0] for one in found)
            self._remember(host, tuple(dict.fromkeys(numeric))[:ADDRESSES_MAX])
        except (OSError, ValueError) as error:
            lookup.failure = getattr(error, "strerror", None) or str(error)
            lookup.errno = getattr(error, "errno", None) or socket.EAI_NONAME
        finally:
            with self._lock:
                self._lookups.pop(host, None)
                self._inherited.discard(host)
            lookup.done.set()
        self._save_changes()

    def _remember(self, host: str, addresses: Addresses) -> None:
        with self._lock:
            self._is_saved &= set(self._known.pop(host, ())) == set(addresses)
            self._known[host] = addresses
            if len(self._known) > HOSTS_MAX:
                del self._known[next(iter(self._known))]

    def _save_changes(self) -> None:
        """One thread saves for all, so that a hanging disk holds only one. After a failure, the next lookup retries."""
        while (save := self._save) is not None and not self._is_saved and self._saving.acquire(blocking=False):
            try:
                with self._lock:
                    content, self._is_saved = msgspec.json.encode(self._known), True
                save(content)
            except OSError:
                self._is_saved = False
                return
            finally:
                self._saving.release()


@contextmanager
def _timeouts_stopped() -> Iterator[None]:
    timeouts, began = _TIMEOUTS.get(), monotonic()
    for timeout in timeouts:
        timeout.deadline += LOOKUP_S_MAX
    try:
        yield
    finally:
        for timeout in timeouts:
            timeout.deadline -= LOOKUP_S_MAX - (monotonic() - began)


def _is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


RESOLVER: Final = Resolver()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=RESOLVER.forget_threads)
