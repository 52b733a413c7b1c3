"""Cached data keys are reused only within their limits and scope, and are erased from memory afterwards."""

import base64
import io
import math
from collections import Counter
from typing import Any

import anyio
import pytest

from keycluster.client.envelope import streams
from keycluster.client.envelope.data_keys import DataKey, DataKeyCache, DataKeyCacheLimits
from keycluster.client.envelope.format import Suite, decode_header
from keycluster.client.errors import EnvelopeError, InvalidCiphertextException, NotFoundException
from keycluster.cluster.wire.operations import GenerateDataKeyResponse
from tests.support.client.local_keys import LocalKeys
from tests.support.client.loops import Run
from tests.support.waiting import until

SUITES = [Suite.SIGNED, Suite.UNSIGNED]


class Clock:
    def __init__(self) -> None:
        self.seconds = 1000.0

    def __call__(self) -> float:
        return self.seconds


@pytest.fixture
def clock() -> Clock:
    return Clock()


def cache_of(clock: Clock, **limits: Any) -> DataKeyCache:
    return DataKeyCache(DataKeyCacheLimits(**{"seconds_max": 60.0, **limits}), now=clock)


async def encrypt(keys: LocalKeys, cache: DataKeyCache, plaintext: bytes = b"text", **changes: Any) -> bytes:
    """Encrypts with `encrypt_stream`, giving the plaintext's length unless `changes` overrides it."""
    sink = io.BytesIO()
    arguments = {"key_id": keys.arn, "plaintext_bytes": len(plaintext), **changes}
    await streams.encrypt_stream(keys, io.BytesIO(plaintext), sink, cache=cache, **arguments)
    return sink.getvalue()


async def decrypt(keys: LocalKeys, cache: DataKeyCache | None, message: bytes, **arguments: Any) -> bytes:
    sink = io.BytesIO()
    await streams.decrypt_stream(keys, io.BytesIO(message), sink, cache=cache, **arguments)
    return sink.getvalue()


@pytest.mark.parametrize("suite", SUITES)
def test_messages_share_a_data_key_and_nothing_else(run: Run, keys: LocalKeys, clock: Clock, suite: Suite) -> None:
    """They need one KMS call. Each has its own derived keys and commitment, and decrypts without a cache."""

    async def body() -> None:
        cache = cache_of(clock)
        messages = [await encrypt(keys, cache, b"%d" % number, suite=suite) for number in range(5)]
        assert keys.calls == ["GenerateDataKey"]
        headers = [decode_header(message)[0] for message in messages]
        assert len({header.keys for header in headers}) == 1
        assert len({header.commitment for header in headers}) == len({header.message_id for header in headers}) == 5
        assert [await decrypt(keys, None, message) for message in messages] == [b"0", b"1", b"2", b"3", b"4"]

    run(body)


def test_key_context_and_suite_have_data_keys_of_their_own(run: Run, keys: LocalKeys, clock: Clock) -> None:
    """Messages that differ in any of the three never share a data key. The order of pairs doesn't matter."""

    async def body() -> None:
        cache = cache_of(clock)
        kinds: list[dict[str, Any]] = [
            {},
            {"key_id": keys.other_arn},
            {"suite": Suite.UNSIGNED},
            {"encryption_context": {"a": "1", "b": "2"}},
            {"encryption_context": {"a": "1", "b": "3"}},
            {"encryption_context": {"a": "1b", "": "2"}},
        ]
        for _ in range(2):
            for kind in kinds:
                await encrypt(keys, cache, **kind)
        await encrypt(keys, cache, encryption_context={"b": "2", "a": "1"})
        assert keys.calls == ["GenerateDataKey"] * len(kinds)

    run(body)


def test_clients_share_nothing(run: Run, keys: LocalKeys, clock: Clock) -> None:
    """Each client has its own cache, so a caller can't use a data key that another was allowed to get."""

    async def body() -> None:
        for _ in range(2):
            await encrypt(keys, cache_of(clock))
        assert keys.calls == ["GenerateDataKey"] * 2

    run(body)


def test_each_limit_ends_a_data_key(run: Run, keys: LocalKeys, clock: Clock) -> None:
    """A data key is reused up to its limits on uses, bytes and time, and then replaced."""

    async def calls(cache: DataKeyCache, *sizes: int, seconds: float = 0.0) -> list[int]:
        """Returns the cumulative number of KMS calls after each message."""
        keys.calls.clear()
        counts = []
        for size in sizes:
            await encrypt(keys, cache, bytes(size))
            counts.append(len(keys.calls))
            clock.seconds += seconds
        return counts

    async def body() -> None:
        assert await calls(cache_of(clock, uses_max=2), 1, 1, 1, 1, 1) == [1, 1, 2, 2, 3]
        assert await calls(cache_of(clock, uses_max=1), 1, 1) == [1, 2]
        assert await calls(cache_of(clock, bytes_max=100), 60, 40, 0, 1, 99, 1) == [1, 1, 1, 2, 2, 3]
        assert await calls(cache_of(clock, seconds_max=60), 1, 1, 1, 1, seconds=30) == [1, 1, 2, 2]

    run(body)


def test_a_message_of_unknown_or_excessive_length_has_a_data_key_of_its_own(
    run: Run, keys: LocalKeys, clock: Clock
) -> None:
    """Otherwise the bytes under a data key couldn't be counted. The cached key stays available to other messages."""

    async def body() -> None:
        cache = cache_of(clock, bytes_max=100)
        await encrypt(keys, cache)
        for _ in range(2):
            await encrypt(keys, cache, plaintext_bytes=None)
            await encrypt(keys, cache, bytes(101))
        await encrypt(keys, cache)
        assert keys.calls == ["GenerateDataKey"] * 5

    run(body)


def test_a_source_of_another_length_than_announced_is_no_message(run: Run, keys: LocalKeys) -> None:
    """Neither a truncated nor an overlong source produces a message that decrypts."""

    async def body() -> None:
        for announced in (3, 5):
            sink = io.BytesIO()
            with pytest.raises(EnvelopeError, match="announced"):
                await streams.encrypt_stream(
                    keys, io.BytesIO(b"text"), sink, key_id=keys.arn, plaintext_bytes=announced
                )
            with pytest.raises(EnvelopeError, match="too early"):
                await decrypt(keys, None, sink.getvalue())
        with pytest.raises(ValueError, match="0 or more"):
            await streams.encrypt_stream(keys, io.BytesIO(), io.BytesIO(), key_id=keys.arn, plaintext_bytes=-1)

    run(body)


def test_time_counts_from_when_the_region_was_asked(run: Run, clock: Clock) -> None:
    """A key that is disabled while the response is in flight isn't used beyond the usual limit."""

    class SlowKeys(LocalKeys):
        async def generate_data_key(self, **arguments: Any) -> GenerateDataKeyResponse:
            answer = await super().generate_data_key(**arguments)
            clock.seconds += 40
            return answer

    async def body() -> None:
        keys, cache = SlowKeys(), cache_of(clock, seconds_max=60)
        await encrypt(keys, cache)
        clock.seconds += 19
        await encrypt(keys, cache)
        assert len(keys.calls) == 1
        clock.seconds += 1
        await encrypt(keys, cache)
        assert len(keys.calls) == 2

    run(body)


def test_decryption_asks_the_region_unless_told_otherwise(run: Run, keys: LocalKeys, clock: Clock) -> None:
    """Each message needs a KMS call, even if this client generated its data key."""

    async def body() -> None:
        cache = cache_of(clock)
        message = await encrypt(keys, cache)
        for _ in range(3):
            assert await decrypt(keys, cache, message) == b"text"
        assert keys.calls == ["GenerateDataKey", "Decrypt", "Decrypt", "Decrypt"]

    run(body)


def test_opened_data_keys_are_kept_if_asked_for(run: Run, keys: LocalKeys, clock: Clock) -> None:
    """One call decrypts all messages under a data key until it expires. Required context pairs are still checked."""

    async def body() -> None:
        cache = cache_of(clock, seconds_max=60, for_decryption=True)
        text = await streams.encrypt_text(keys, b"text", key_id=keys.arn, encryption_context={"a": "1"}, cache=cache)
        message = await encrypt(keys, cache, encryption_context={"a": "1"})
        keys.calls.clear()
        assert await streams.decrypt_text(keys, text, cache=cache) == b"text"
        assert await decrypt(keys, cache, message, encryption_context={"a": "1"}) == b"text"
        assert keys.calls == ["Decrypt"]
        with pytest.raises(EnvelopeError, match="lacks"):
            await decrypt(keys, cache, message, encryption_context={"b": "1"})
        clock.seconds += 60
        assert await decrypt(keys, cache, message) == b"text"
        assert keys.calls == ["Decrypt"] * 3

    run(body)


def test_refusals_are_not_kept(run: Run, keys: LocalKeys, clock: Clock) -> None:
    """Each attempt calls the region."""

    async def body() -> None:
        cache = cache_of(clock, for_decryption=True)
        message = await encrypt(keys, cache)
        entry = decode_header(message)[0].keys[0]
        damaged = message.replace(entry.ciphertext, bytes(len(entry.ciphertext)))
        keys.calls.clear()
        for _ in range(2):
            with pytest.raises(InvalidCiphertextException):
                await decrypt(keys, cache, damaged)
        assert keys.calls == ["Decrypt"] * 2

    run(body)


def secrets(cache: DataKeyCache) -> list[bytearray]:
    return [entry.secret for entry in cache._entries.values()]


def is_there(seen: list[bytearray]) -> list[bool]:
    """Call this outside of assertions, which would print the secrets on failure."""
    return [any(secret) for secret in seen]


def test_dropped_data_keys_are_overwritten(run: Run, keys: LocalKeys, clock: Clock) -> None:
    """Keys are erased when replaced, evicted or expired, even without further calls, and when the client closes."""

    async def body() -> None:
        cache = cache_of(clock, seconds_max=0.1, data_keys_max=2)
        await encrypt(keys, cache)
        seen = secrets(cache)
        clock.seconds += 0.1
        await encrypt(keys, cache)
        replaced = is_there(seen)
        assert replaced == [False]
        await encrypt(keys, cache, key_id=keys.other_arn)
        await encrypt(keys, cache)
        seen = secrets(cache)
        await encrypt(keys, cache, suite=Suite.UNSIGNED)
        least_used_first = is_there(seen)
        assert least_used_first == [False, True]
        seen = secrets(cache)
        clock.seconds += 0.1
        async with anyio.create_task_group() as group:
            group.start_soon(cache.drop_expired)
            await until(lambda: not secrets(cache))
            group.cancel_scope.cancel()
        await encrypt(keys, cache)
        seen += secrets(cache)
        cache.clear()
        expired_and_cleared = is_there(seen)
        assert expired_and_cleared == [False] * 3

    run(body)


def test_data_keys_are_in_no_repr(run: Run, keys: LocalKeys, clock: Clock) -> None:
    async def body() -> None:
        cache = cache_of(clock)
        await encrypt(keys, cache)
        [entry] = cache._entries.values()
        assert "secret" not in repr(entry)
        assert "plaintext" not in repr(entry)

    run(body)


@pytest.mark.parametrize(
    "wrong",
    [
        {"seconds_max": 0},
        {"seconds_max": math.inf},
        {"seconds_max": math.nan},
        {"uses_max": 0},
        {"uses_max": 2**32 + 1},
        {"bytes_max": -1},
        {"data_keys_max": 0},
    ],
)
def test_limits_out_of_range_are_refused(wrong: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=next(iter(wrong))):
        DataKeyCacheLimits(**{"seconds_max": 1, **wrong})


class SlowKeys(LocalKeys):
    """Responds only once `ready` is set."""

    def __init__(self):
        super().__init__()
        self.ready, self.asked = anyio.Event(), 0

    async def _delayed(self, method, arguments):
        self.asked += 1
        await self.ready.wait()
        return await method(**arguments)

    async def generate_data_key(self, **arguments):
        return await self._delayed(super().generate_data_key, arguments)

    async def decrypt(self, **arguments):
        return await self._delayed(super().decrypt, arguments)

    async def requests_of(self, call, count):
        """Returns the number of requests that concurrent calls make. All must be in flight together."""
        self.ready, self.asked = anyio.Event(), 0
        async with anyio.create_task_group() as group:
            for _ in range(count):
                group.start_soon(call)
            await anyio.wait_all_tasks_blocked()
            together = self.asked
            self.ready.set()
        assert self.asked == together
        return together


@pytest.mark.parametrize(("limits", "shares"), [({}, [10]), ({"uses_max": 4}, [2, 4, 4]), ({"bytes_max": 21}, [5, 5])])
def test_concurrent_misses_share_a_request_within_the_limits(run, clock, limits, shares):
    async def body():
        keys, cache, texts = SlowKeys(), cache_of(clock, for_decryption=True, **limits), []

        async def encrypt_one():
            texts.append(await streams.encrypt_text(keys, b"text", key_id=keys.arn, cache=cache))

        async def decrypt_one():
            assert await streams.decrypt_text(keys, texts.pop(), cache=cache) == b"text"

        assert await keys.requests_of(encrypt_one, 10) == len(shares)
        assert sorted(Counter(decode_header(base64.b64decode(text))[0].keys for text in texts).values()) == shares
        assert await keys.requests_of(decrypt_one, 10) == len(shares)

    run(body)


def test_concurrent_misses_share_an_error_but_not_a_cancellation(run, clock):
    async def body():
        keys, cache = SlowKeys(), cache_of(clock)

        async def refused():
            with pytest.raises(NotFoundException, match="missing"):
                await encrypt(keys, cache, key_id="missing")

        async with anyio.create_task_group() as others:
            async with anyio.create_task_group() as first:
                for group in (first, others, others):
                    group.start_soon(encrypt, keys, cache)
                    await anyio.wait_all_tasks_blocked()
                first.cancel_scope.cancel()
            keys.ready.set()
        assert keys.asked == 2
        assert await keys.requests_of(refused, 5) == 1

    run(body)


ACME, OTHER = "arn:aws:kms:us-east-1:111111111111:", "arn:aws:kms:us-east-1:222222222222:"


def data_key_of(arn, ready=None):
    async def ask():
        if ready is not None:
            await ready.wait()
        return DataKey(b"k" * 32, b"", arn, {}, None)

    return ask


async def to_encrypt(cache, ask, named):
    return await cache.to_encrypt(ask, key_id=named, context={}, suite=Suite.UNSIGNED, plaintext_bytes=1)


@pytest.mark.parametrize(
    ("evicted", "count"),
    [
        ("mrk-a", 3),
        (f"{ACME}key/mrk-a", 3),
        (f"{ACME}alias/data", 3),
        (f"{OTHER}alias/data", 1),
        ("alias/data", 4),
        ("alias/unknown", 0),
        ("b", 1),
    ],
)
def test_an_eviction_finds_a_key_under_all_its_names(run, clock, evicted, count):
    async def body():
        cache = cache_of(clock)
        for named, arn in (
            ("alias/data", f"{ACME}key/mrk-a"),
            ("mrk-a", f"{ACME}key/mrk-a"),
            ("alias/failed-over", f"{ACME}key/mrk-a".replace("east", "west")),
            (f"{OTHER}alias/data", f"{OTHER}key/b"),
        ):
            await to_encrypt(cache, data_key_of(arn), named)
        secrets = [entry.secret for entry in cache._entries.values()]
        assert cache.evict(evicted) == count
        assert (len(cache._entries), secrets.count(bytes(32))) == (4 - count, count)

    run(body)


@pytest.mark.parametrize(("named", "is_cached"), [("a", False), ("alias/data", False), ("b", True)])
def test_a_data_key_that_is_in_flight_during_its_eviction_is_not_cached(run, clock, named, is_cached):
    async def body():
        cache, ready = cache_of(clock), anyio.Event()
        async with anyio.create_task_group() as group:
            group.start_soon(to_encrypt, cache, data_key_of(f"{ACME}key/{'b' if is_cached else 'a'}", ready), named)
            await anyio.wait_all_tasks_blocked()
            cache.evict(f"{ACME}key/a")
            ready.set()
        assert bool(cache._entries) is is_cached

    run(body)


def test_a_call_after_an_eviction_shares_no_earlier_request(run, clock):
    async def body():
        keys, cache = SlowKeys(), cache_of(clock, for_decryption=True)
        keys.ready.set()
        message = await encrypt(keys, cache)
        keys.ready, keys.asked = anyio.Event(), 0
        async with anyio.create_task_group() as group:
            for asked in (1, 2):
                group.start_soon(decrypt, keys, cache, message)
                await until(lambda asked=asked: keys.asked == asked)
                cache.evict(keys.arn)
            keys.ready.set()
        assert not cache._entries

    run(body)
