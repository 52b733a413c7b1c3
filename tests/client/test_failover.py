"""Failover between regions, with responses and timings that a test can't get from a real node on demand."""

from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from keycluster import KeyClient, errors
from keycluster.client import failover
from keycluster.client.related_keys import multi_region_id_in
from keycluster.cluster.crypto.blob import BlobKey
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import MAY_BE_LOST
from tests.support.client.fake_region import echo, hold

KEY, OTHER, SINGLE = "mrk-" + "a" * 32, "mrk-" + "b" * 32, "1234abcd-12ab-34cd-56ef-1234567890ab"
UNAVAILABLE = errors.KeyUnavailableException("behind")


@pytest.fixture
def regions(region_of, monkeypatch):
    """Opens a client, and gives it with the only node of each of its three regions."""
    monkeypatch.setattr(failover, "PATIENCE_SECONDS", 0)

    @asynccontextmanager
    async def opened():
        async with region_of(3) as fake:
            listed = []
            for name, node, address in zip("abc", fake.nodes, fake.endpoints().nodes, strict=True):
                node.claims = (name, node.node)
                listed.append(replace(fake.endpoints(nodes=(address,)), region=name))
            client = KeyClient(listed[0], failover_regions=listed[1:], discover_nodes=False)
            await client._open(connect=False)
            try:
                yield client, *fake.nodes
            finally:
                await client.aclose()

    return opened


def responds(node, *responses):
    """Sets the node's responses to Encrypt: errors, or the ids of keys. The last one repeats."""
    left = list(responses)

    def handle(request):
        if request.operation != "Encrypt":
            return echo(request)
        response = left.pop(0) if len(left) > 1 else left[0]
        if isinstance(response, str):
            return wire.EncryptResponse(ciphertext_blob=b"", key_id=arn(node, response), encryption_algorithm="")
        return response

    node.handler = handle


def arn(node, key=KEY):
    return f"arn:aws:kms:{node.claims[0]}:123456789012:key/{key}"


async def encrypt(client, key, **options):
    return (await client.encrypt(key_id=key, plaintext=b"x", **options)).key_id


def test_every_operation_that_uses_a_key_fails_over():
    requests = {name.removesuffix("Request"): shape for name, shape in vars(wire).items() if name.endswith("Request")}
    granted = {name for name, shape in requests.items() if "grant_tokens" in shape.__struct_fields__}
    assert granted ^ failover.KEY_FIELDS.keys() == {"CreateGrant", "DescribeKey", "GenerateRandom"}


def test_a_blob_names_its_multi_region_key():
    blobs = [BlobKey(key, bytes(16), bytes(32)).encrypt(b"x", b"", bytes(28)) for key in (KEY, SINGLE)]
    assert [multi_region_id_in(blob) for blob in (*blobs, blobs[0][:18], b"")] == [KEY, None, None, None]


def test_a_replica_that_is_behind_loses_only_that_call(run, regions):
    async def body():
        async with regions() as (client, a, b, _):
            responds(a, UNAVAILABLE, KEY)
            assert [await encrypt(client, arn(a)) for _ in range(3)] == [arn(b), arn(a), arn(a)]

    run(body)


def test_throttling_and_single_region_keys_stay_in_the_region(run, regions):
    async def body():
        async with regions() as (client, a, b, _):
            responds(a, errors.ThrottlingException(), KEY, UNAVAILABLE, SINGLE)
            assert await encrypt(client, KEY) == arn(a)
            assert await encrypt(client, SINGLE) == arn(a, SINGLE)
            responds(a, SINGLE, UNAVAILABLE, SINGLE)
            assert [await encrypt(client, "alias/a") for _ in range(2)] == [arn(a, SINGLE)] * 2
            assert not b.requests

    run(body)


def test_a_disabled_key_does_not_fail_over_under_a_new_alias(run, regions):
    async def body():
        async with regions() as (client, a, b, c):
            responds(a, errors.DisabledException(f"{arn(a)} is disabled."), UNAVAILABLE, errors.DisabledException())
            responds(b, KEY)
            responds(c, KEY)
            for key in (KEY, "alias/new"):
                with pytest.raises(errors.DisabledException):
                    await encrypt(client, key)

    run(body)


def test_a_region_without_the_related_key_is_skipped_but_a_denial_ends_the_call(run, regions):
    async def body():
        async with regions() as (client, a, b, c):
            responds(a, KEY, UNAVAILABLE)
            responds(c, KEY)
            await encrypt(client, "alias/seen")
            for alias, response in (("seen", OTHER), ("new", SINGLE), ("new", errors.NotFoundException())):
                responds(b, response)
                assert await encrypt(client, f"alias/{alias}") == arn(c)
            responds(b, errors.AccessDeniedException())
            with pytest.raises(errors.AccessDeniedException):
                await encrypt(client, KEY)

    run(body)


def test_the_loss_of_a_key_does_not_undo_an_earlier_refusal(run, regions):
    async def body():
        async with regions() as (client, a, b, _):
            lost = errors.NotFoundException(f"No such key. {MAY_BE_LOST}")
            responds(a, errors.DisabledException(f"{arn(a)} is disabled."), lost)
            responds(b, OTHER)
            for error in (errors.DisabledException, errors.NotFoundException):
                with pytest.raises(error):
                    await encrypt(client, KEY)
            assert not b.requests
            assert await encrypt(client, OTHER) == arn(b, OTHER)

    run(body)


@pytest.mark.slow
def test_a_call_outlasts_a_short_outage_of_all_regions_and_ends_at_its_deadline(run, regions):
    async def body():
        async with regions() as (client, a, b, c):
            responds(a, UNAVAILABLE, KEY, UNAVAILABLE)
            responds(b, UNAVAILABLE)
            responds(c, UNAVAILABLE)
            assert await encrypt(client, KEY) == arn(a)
            with pytest.raises(errors.KeyclusterError, match=r"in b: .*\nin c: "):
                await encrypt(client, KEY, timeout=0.3)

    run(body)


@pytest.mark.slow
def test_a_region_that_never_responds_leaves_time_for_the_next(run, regions):
    async def body():
        async with regions() as (client, a, b, _):
            a.handler = lambda request: hold(request) if request.operation == "Encrypt" else echo(request)
            assert await encrypt(client, arn(a), timeout=3) == arn(b)

    run(body)


def test_regions_are_listed_once_and_in_one_list(region_of):
    own = region_of(1).endpoints()
    with pytest.raises(ValueError, match="listed twice"):
        KeyClient(own, failover_regions=[own])
    with pytest.raises(ValueError, match="either"):
        KeyClient(own, failover_regions=[replace(own, region="b")], fallback_regions=[replace(own, region="c")])
