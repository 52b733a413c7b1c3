"""Renewal of credentials against fake nodes, which can hold and drop calls at the worst moment."""

import asyncio
import json
import logging
from dataclasses import replace
from itertools import count

import anyio
import pytest

from keycluster import (
    CredentialProvider,
    Credentials,
    FetchedCredentials,
    KeyClient,
    WebIdentity,
    errors,
    read_endpoints,
)
from keycluster.client import renewal
from keycluster.client.environment import REAL
from keycluster.cluster.wire.frames import Refused
from tests.support.client.fake_region import REFUSAL_SECONDS, REGION, SECRET, drop, echo, hold
from tests.support.waiting import until

STARTING = Refused("KeyUnavailableException", "starting", True)


class Source(CredentialProvider):
    """Gives the access key `key`, or raises it if it is an exception."""

    def __init__(self, key="old", renew_after=1_000.0):
        self.key, self.renew_after, self.fetches = key, renew_after, 0

    async def fetch(self, sts):
        self.fetches += 1
        await anyio.sleep(0.005)
        if isinstance(self.key, BaseException):
            raise self.key
        key = Credentials(self.key, SECRET) if self.key is not None else Credentials("new", None)
        return FetchedCredentials(key, self.renew_after)


class Clock:
    """The machine's clock, which a test advances as a suspension would."""

    def __init__(self, monkeypatch):
        self.skipped = 0.0
        monkeypatch.setattr(renewal, "CHECK_SECONDS", 0.01)

    def __call__(self):
        return REAL.machine_seconds() + self.skipped


@pytest.fixture
def clock(monkeypatch):
    return Clock(monkeypatch)


def client_of(region, source, clock=REAL.machine_seconds, **options):
    endpoints = region.endpoints(credentials=Credentials.from_provider(source))
    environment = replace(REAL, machine_seconds=clock)
    return KeyClient(endpoints, az="az-1", discover_nodes=False, environment=environment, **options)


def revoke(region, key):
    for node in region.nodes:
        node.revoked.add(key)


async def switched(client, key):
    await until(lambda: client._region._pool.credentials.access_key_id == key)


def test_concurrent_calls_share_one_fetch_after_a_rejection(run, region_of):
    async def main():
        source = Source()
        async with region_of(2) as region, client_of(region, source) as client:
            source.key = "new"
            revoke(region, "old")
            async with anyio.create_task_group() as group:
                for _ in range(50):
                    group.start_soon(client.create_key)
            await client.at("node-2").describe_key(key_id="k")
            assert source.fetches == 2
            assert region.nodes[0].senders == ["new"] * 50
            await until(lambda: region.nodes[0].connections == 1)  # The old key's connection closes.

    run(main)


def test_a_write_in_flight_fails_over_under_the_key_that_sent_it(run, region_of, clock):
    async def main():
        source = Source(renew_after=5)
        async with region_of(2) as region, client_of(region, source, clock) as client:
            first, second = region.nodes
            first.handler = hold
            async with anyio.create_task_group() as group:
                group.start_soon(client.create_key)
                await until(lambda: first.requests)
                source.key, clock.skipped = "new", 5
                await switched(client, "new")
                await client.at("node-2").describe_key(key_id="k")
                assert (first.connections, second.senders) == (2, ["new"])
                first.stop()
            assert second.senders == ["new", "old"]
            assert second.requests[1].request_id == first.requests[0].request_id
            await until(lambda: second.connections == 1)

    run(main)


@pytest.mark.parametrize("renew_after", [1_000.0, 0.0, float("nan")])
def test_calls_that_arrive_during_a_fetch_leave_the_event_loop_running(run, region_of, renew_after):
    class Slow(Source):
        async def fetch(self, sts):
            self.fetches += 1
            if self.fetches == 1:
                await second_call.wait()
            return FetchedCredentials(Credentials(self.key, SECRET), self.renew_after)

    async def main():
        nonlocal second_call
        source, second_call, reads = Slow(renew_after=renew_after), anyio.Event(), count()

        def clock():
            assert next(reads) < 1_000, "the client spins"
            return REAL.machine_seconds()

        async with region_of(1) as region:
            await (client := client_of(region, source, clock))._open(connect=False)
            async with anyio.create_task_group() as group:
                group.start_soon(client.create_key)
                await until(lambda: source.fetches)
                group.start_soon(client.create_key)
                await anyio.wait_all_tasks_blocked()
                second_call.set()
            await client.create_key()
            await client.aclose()

    second_call = None
    run(main)


@pytest.mark.parametrize(("is_write", "successor"), [(True, "new"), (True, "old"), (False, "new")])
def test_only_a_read_is_repeated_under_a_new_key_after_a_lost_response(run, region_of, is_write, successor):
    async def main():
        source = Source()
        async with region_of(2) as region, client_of(region, source) as client:

            def lose_and_revoke(request):
                region.nodes[0].handler, source.key = echo, successor
                revoke(region, "old")
                drop(request)

            region.nodes[0].handler = lose_and_revoke
            if is_write:
                with pytest.raises(errors.DeadlineExceeded, match="may have taken effect"):
                    await client.create_key()
            else:
                await client.describe_key(key_id="k")
            assert sorted(key for node in region.nodes for key in node.senders) == ["new"] * (not is_write) + ["old"]

    run(main)


@pytest.mark.parametrize(
    "fault",
    ["rejected", "", None, asyncio.CancelledError(), errors.CredentialsUnavailable("gone"), KeyError("hidden")],
    ids=repr,
)
def test_a_failed_renewal_keeps_the_working_key_and_is_retried(run, region_of, clock, caplog, fault):
    async def main():
        source = Source()
        async with region_of(1) as region, client_of(region, source, clock) as client:
            revoke(region, "rejected")
            source.key, clock.skipped = fault, 1_000
            await until(lambda: source.fetches >= 3)
            await client.describe_key(key_id="k")
            assert region.nodes[0].senders == ["old"]
            source.key, clock.skipped = "new", 2_000
            await switched(client, "new")

    with caplog.at_level(logging.WARNING, renewal.log.name):
        run(main)
    [warning] = caplog.messages
    assert "can't be renewed" in warning
    assert "hidden" not in warning


def test_a_rejection_without_a_new_key_is_raised_with_the_cause(run, region_of):
    async def main():
        source = Source()
        async with region_of(1) as region, client_of(region, source, timeout=20) as client:
            revoke(region, "old")
            with pytest.raises(errors.UnrecognizedClientException) as unchanged:
                await client.create_key()
            assert not hasattr(unchanged.value, "__notes__")
            source.key = errors.CredentialsUnavailable("the file is gone")
            with pytest.raises(errors.UnrecognizedClientException) as failed:
                await client.create_key()
            assert failed.value.__notes__ == ["the credentials can't be renewed: the file is gone"]
            source.key = "new"
            await client.create_key()

    run(main)


@pytest.mark.slow
def test_opening_names_the_providers_error_or_the_unreachable_nodes(run, region_of):
    async def main():
        async with region_of(1) as region:
            with pytest.raises(errors.CredentialsUnavailable, match="gone"):
                await client_of(region, Source(errors.CredentialsUnavailable("gone"))).open()
            region.nodes[0].stop()
            with pytest.raises(errors.NodesUnreachable, match=r"no credentials within the timeout: .*node-1"):
                await client_of(region, Source(), timeout=renewal.PATIENCE_SECONDS + 1 + REFUSAL_SECONDS).open()

    run(main)


@pytest.mark.slow
def test_a_login_with_a_token_leaves_a_silent_node(run, region_of, tmp_path):
    (tmp_path / "token").write_text("e30.e30.e30")

    async def main():
        async with region_of(2) as region:
            region.nodes[0].handler, region.nodes[1].handler = hold, lambda _: errors.AccessDeniedException("reached")
            with pytest.raises(errors.CredentialsUnavailable, match="reached"):
                await client_of(region, WebIdentity("arn", tmp_path / "token"), timeout=8).open()

    run(main)


def write_file(folder, region, key="old", ports=None):
    ports = ports or {node.node: node.port for node in region.nodes}
    nodes = [{"id": name, "az": "a", "native": f"127.0.0.1:{port}"} for name, port in ports.items()]
    content = {"regions": {REGION: {"nodes": nodes}}, "ca_file": region.authority.file}
    (folder / "next").write_text(json.dumps(content | {"access_key_id": key, "secret_access_key": SECRET}))
    (folder / "next").replace(folder / "endpoints.json")


def test_a_client_reads_its_file_at_opening(run, region_of, tmp_path):
    async def main():
        async with region_of(1) as region:
            write_file(tmp_path, region)
            client = KeyClient.from_endpoints(tmp_path, discover_nodes=False)
            write_file(tmp_path, region, "new")
            async with client:
                await client.create_key()
            assert region.nodes[0].senders == ["new"]

    run(main)


@pytest.mark.parametrize("fault", ["refusal", "claims"])
def test_an_outage_only_delays_the_files_key(run, region_of, tmp_path, monkeypatch, fault):
    monkeypatch.setattr(renewal, "PATIENCE_SECONDS", 0.05)
    monkeypatch.setattr(renewal, "CHECK_SECONDS", 1_000)

    async def main():
        async with region_of(1) as region:
            write_file(tmp_path, region)
            client, [node] = KeyClient.from_endpoints(tmp_path, discover_nodes=False), region.nodes
            write_file(tmp_path, region, "new")
            healthy, faults = getattr(node, fault), {"refusal": STARTING, "claims": ("another", "node")}
            setattr(node, fault, faults[fault])
            await client._open(connect=False)
            await until(lambda: client._region._failure)
            setattr(node, fault, healthy)
            await switched(client, "new")
            await client.aclose()

    run(main)


@pytest.mark.parametrize("name", ["node-1", "node-2"], ids=["moved", "replaced"])
def test_a_client_follows_the_files_addresses(run, region_of, clock, tmp_path, name):
    async def main():
        async with region_of(2) as region:
            old, new = region.nodes
            new.claims = REGION, name
            write_file(tmp_path, region, ports={"node-1": old.port})
            async with KeyClient.from_endpoints(tmp_path, discover_nodes=False) as client:
                old.stop()
                write_file(tmp_path, region, ports={name: new.port})
                await client.create_key()
                assert new.senders == ["old"]
                for key in ("new", "newer"):  # Wrong addresses break nothing.
                    write_file(tmp_path, region, key, ports={name: old.port})
                    await switched(client, key)
                await client.create_key()

    run(main)


def test_nodes_that_the_program_has_chosen_stay(run, region_of, tmp_path):
    async def main():
        async with region_of(2) as region:
            write_file(tmp_path, region)
            endpoints = read_endpoints(tmp_path)
            async with KeyClient(replace(endpoints, nodes=endpoints.nodes[:1]), discover_nodes=False) as client:
                assert len(client.statistics()) == 1

    run(main)


def test_a_reopened_client_keeps_its_session_while_renewal_is_throttled(run, region_of, clock):
    async def main():
        source = Source()
        async with region_of(1) as region:
            async with (client := client_of(region, source, clock)):
                source.key, clock.skipped = errors.ThrottlingException("busy"), 1_000
            async with client:
                await client.create_key()
            assert region.nodes[0].senders == ["old"]

    run(main)


def test_a_reopened_client_renews_before_its_first_call_if_that_is_due(run, region_of, clock):
    async def main():
        source = Source()
        async with region_of(1) as region:
            client = client_of(region, source, clock)
            for source.key in ("old", "new"):
                async with client:
                    await client.create_key()
                clock.skipped += 86_400
            assert region.nodes[0].senders == ["old", "new"]

    run(main)


class Hanging(Source):
    async def fetch(self, sts):
        self.fetches += 1
        await anyio.sleep_forever()


@pytest.mark.parametrize("source", [Source(errors.NodesUnreachable("away")), Hanging()], ids=["fails", "hangs"])
def test_an_opening_client_uses_its_key_if_the_new_source_stays_away(run, region_of, clock, monkeypatch, source):
    class Moved(Source):
        async def _reload(self):
            return source

    monkeypatch.setattr(renewal, "OPENING_SECONDS_MAX", 0.2)

    async def main():
        async with region_of(1) as region:
            endpoints = region.endpoints(credentials=Credentials("old", SECRET).renewed_by(Moved()))
            clock.skipped = 100
            async with KeyClient(endpoints, environment=replace(REAL, machine_seconds=clock)) as client:
                await client.create_key()
            assert region.nodes[0].senders == ["old"]

    run(main)


@pytest.mark.slow
def test_a_source_that_hangs_leaves_time_for_a_short_call(run, region_of):
    class Moved(Source):
        async def _reload(self):
            return Hanging()

    async def main():
        async with region_of(1) as region:
            client = KeyClient(region.endpoints(credentials=Credentials("old", SECRET).renewed_by(Moved())))
            await client._open(connect=False)
            await client.create_key(timeout=2)
            await client.aclose()
            assert set(region.nodes[0].senders) == {"old"}

    run(main)


def test_closing_ends_a_call_that_waits_for_credentials(run, region_of):
    async def main():
        async with region_of(1) as region, anyio.create_task_group() as group:
            client = client_of(region, source := Hanging(), timeout=100)
            await client._open(connect=False)

            async def call():
                with pytest.raises(errors.ClientClosed):
                    await client.describe_key(key_id="k")

            group.start_soon(call)
            await until(lambda: source.fetches)
            await client.aclose()

    run(main)
