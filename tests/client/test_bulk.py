"""`KeyClient.map` against fake nodes, which can hold, reorder and drop calls."""

import gc
from itertools import count

import anyio
import pytest

from keycluster import errors
from keycluster.client.bulk import CONCURRENCY_MAX
from tests.support.client.fake_region import echo, hold
from tests.support.waiting import until


def values(numbers):
    return ({"plaintext": b"%d" % number} for number in numbers)


async def outcomes(results):
    return [type(one) if isinstance(one, Exception) else int(one.ciphertext_blob[7:]) async for one in results]


@pytest.mark.parametrize(("total", "concurrency"), [(0, 4), (1, 512), (9, 1), (50, 3), (50, 8)])
def test_each_item_has_its_result(run, region_of, total, concurrency):
    async def slowly():
        for item in values(range(total)):
            await anyio.lowlevel.checkpoint()
            yield item

    async def main():
        async with region_of(1) as region, region.client() as client:
            for items in (values(range(total)), slowly()):
                results = client.map(client.encrypt, items, key_id="k", concurrency=concurrency)
                assert await outcomes(results) == list(range(total))

    run(main)


def test_results_keep_their_order_through_reordering_and_failover(run, region_of):
    async def main():
        async with region_of(2) as region, region.client() as client, anyio.create_task_group() as group:
            node = region.nodes[0]
            node.handler = hold

            async def disturb():
                await until(lambda: len(node.held) >= 8)
                await node.release(lambda held: held[:0:-1])
                await until(lambda: node.held)
                node.stop()

            group.start_soon(disturb)
            results = client.map(client.encrypt, values(range(40)), key_id="k", concurrency=8)
            assert await outcomes(results) == list(range(40))
            assert region.nodes[1].requests

    run(main)


def test_a_failed_item_does_not_affect_the_others(run, region_of):
    async def main():
        async with region_of(1) as region, region.client() as client:
            region.nodes[0].handler = lambda one: (
                errors.DisabledException() if b"off" in bytes(one.input) else echo(one)
            )
            items = [{"plaintext": b"0", "key_id": "off"}, {"plaintext": "text"}, {"plaintext": b"2"}]
            results = client.map(client.encrypt, items, key_id="k")
            assert await outcomes(results) == [errors.DisabledException, TypeError, 2]

    run(main)


def test_an_iterable_may_reuse_its_buffer_and_fail(run, region_of):
    def items():
        item = {"plaintext": bytearray(1), "encryption_context": {}}
        for digit in "012":
            item["plaintext"][:], item["encryption_context"]["row"] = digit.encode(), f"row-{digit}"
            yield item
        raise OSError("the cursor broke")

    async def main():
        async with region_of(1) as region, region.client() as client:
            results = client.map(client.encrypt, items(), key_id="k")
            assert [(await anext(results)).ciphertext_blob[7:] for _ in range(3)] == [b"0", b"1", b"2"]
            assert sum(b"row-0" in bytes(one.input) for one in region.nodes[0].requests) == 1
            with pytest.raises(OSError, match="cursor"):
                await anext(results)

    run(main)


def test_read_ahead_is_bounded_and_a_dropped_iterator_starts_no_more_calls(run, region_of):
    async def main():
        async with region_of(1) as region, region.client() as client:
            [node], numbers = region.nodes, count()
            node.handler = hold
            async with anyio.create_task_group() as group:
                results = client.map(client.encrypt, values(numbers), key_id="k", concurrency=4)
                group.start_soon(results.__anext__)
                await until(lambda: len(node.held) >= 4)
                group.cancel_scope.cancel()
            del results
            gc.collect()
            node.handler = echo
            await node.release()
            for _ in range(2):
                await client.describe_key(key_id="k")
            assert (next(numbers), sum(one.operation == "Encrypt" for one in node.requests)) == (8, 4)

    run(main)


def test_closing_ends_the_loop(run, region_of):
    async def main():
        async with region_of(1) as region, region.client() as client, anyio.create_task_group() as group:
            region.nodes[0].handler = hold
            group.start_soon(client.aclose)
            with pytest.raises(errors.ClientClosed):
                await outcomes(client.map(client.encrypt, values(count()), key_id="k", concurrency=4))

    run(main)


def test_bad_arguments_are_named(run, region_of):
    async def main():
        async with region_of(1) as region, region.client() as client:
            for method in (print, "encrypt", client.encrypt_stream, client.statistics):
                with pytest.raises(TypeError, match="an operation of this client"):
                    client.map(method, [])
            for concurrency in (0, CONCURRENCY_MAX + 1, 1.5):
                with pytest.raises(ValueError, match="concurrency"):
                    client.map(client.encrypt, [], concurrency=concurrency)
            with pytest.raises(TypeError, match=r"keyword arguments, not bytes$"):
                await anext(client.map(client.encrypt, [b"secret"]))

    run(main)
