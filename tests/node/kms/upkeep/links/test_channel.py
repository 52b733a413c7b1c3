"""Requests between linked regions of complete nodes, and the errors for wrong ones."""

from contextlib import suppress

import pytest
import trio
from msgspec.structs import replace

from keycluster import errors
from keycluster.cluster.schema.multi_region.links import ACCOUNTS_MAX, ADDRESSES_MAX, LinkState, check_link, load_link
from keycluster.cluster.wire.frames import (
    FRAME_BYTES_MAX,
    Join,
    LinkHello,
    Side,
    certificate_fingerprint,
    decode_server_greeting,
    encode_greeting,
)
from keycluster.node.kms.upkeep.links import server
from keycluster.node.kms.upkeep.links.channel import LinkDown, printable
from keycluster.node.kms.upkeep.links.peer_reports import own_report
from keycluster.node.kms.upkeep.links.protocol import PAYLOAD_BYTES_MAX, FrameReader, Open, Payload, Session
from tests.support.node.kms.linked_regions import (
    EAST,
    WEST,
    link,
    linked_regions,
    operator_of,
    running_region,
    until_described,
    until_state,
)
from tests.support.node.kms.region_in_process import ACCOUNT, UNTIL_S
from tests.support.virtual_time import current_environment

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]
OTHER = "999999999999"


def respond_with(region, responder):
    for running in region.running.values():
        running.node.request_server.links.respond = responder


async def unwrap(link, payload):
    return link.region.encode() + link.unwrap(payload, account=ACCOUNT, binding=b"key")


async def call(region, peer, payload):
    """Sends a payload from node n0, and retries while the link is down."""
    channel = region.node("n0").duties.links.open_channel(peer)
    try:
        with trio.fail_after(UNTIL_S):
            while True:
                try:
                    return await channel.call(payload)
                except LinkDown:
                    await trio.sleep(0.05)
    finally:
        await channel.aclose()


def open_link(region, peer):
    return region.node("n0").duties.links.open_channel(peer).link


def view(region):
    return region.node("n0").member.consensus.view


async def test_material_opens_only_for_its_region_account_and_binding(tmp_path):
    """That also holds after both regions have replaced their domain keys."""
    async with linked_regions(tmp_path) as (east, west):
        respond_with(west, unwrap)
        for region in (east, west):
            async with operator_of(region) as operator:
                await operator.rotate_domain_key()
        await east.until(lambda: load_link(view(east), WEST).private_keys_sealed[4] == 2)
        await west.until(lambda: load_link(view(west), EAST).private_keys_sealed[4] == 2)
        sender = open_link(east, WEST)
        wrapped = sender.wrap(b"!", account=ACCOUNT, binding=b"key")
        assert await call(east, WEST, wrapped) == EAST.encode() + b"!"
        reflected = open_link(west, EAST).wrap(b"!", account=ACCOUNT, binding=b"key")
        for wrong in (sender.wrap(b"!", account=ACCOUNT, binding=b"other"), reflected, bytes(PAYLOAD_BYTES_MAX)):
            with pytest.raises(errors.ValidationException, match="altered, or wrapped for another"):
                await call(east, WEST, wrong)
        with pytest.raises(errors.ValidationException, match="at most 1,000,000 bytes"):
            await call(east, WEST, bytes(PAYLOAD_BYTES_MAX + 1))
        with pytest.raises(errors.AccessDeniedException, match=f"doesn't list account {OTHER}"):
            sender.wrap(b"!", account=OTHER, binding=b"key")

        async with operator_of(west) as operator:
            with pytest.raises(errors.NotFoundException, match="doesn't list"):
                await operator.update_region_link(peer_region=EAST, remove_accounts=[OTHER])
            await operator.update_region_link(peer_region=EAST, add_accounts=[OTHER], remove_accounts=[ACCOUNT])
            with pytest.raises(errors.AccessDeniedException, match=f"{WEST} doesn't list account {ACCOUNT}"):
                await call(east, WEST, wrapped)
            await until_described(east, lambda link: link.peer_accounts == (OTHER,))
            with pytest.raises(errors.ValidationException, match="haven't listed"):
                check_link(view(east), WEST, ACCOUNT)
            with pytest.raises(errors.ValidationException, match="isn't linked"):
                check_link(view(east), WEST, OTHER)
            await operator.remove_region_link(peer_region=EAST)
        await until_described(east, lambda link: link.connected is False and "removed the link" in link.error)
        async with operator_of(east) as operator:
            assert any(f"link to {WEST} is down" in line for line in (await operator.node_status()).warnings)


class Client:
    """A connection to WEST that a test drives message by message, with EAST's keys."""

    async def connect(self, east, west, *, certificate=None, **fields):
        address = west.config("n0").native.advertised
        self.stream = await current_environment().network.dial_native(address, client_ca=None)
        self.reader, link = FrameReader(self.stream), open_link(east, WEST)
        self.report = own_report(link, view(east))
        hello = replace(LinkHello(1, EAST, WEST, current_environment().entropy.random_bytes(32)), **fields)
        challenge = await self.send(hello)
        seen = certificate or certificate_fingerprint(self.stream.peer_certificate)
        self.session = Session(link, Side.CLIENT, hello=hello, challenge=challenge, certificate_sha256=seen)
        return challenge

    async def open(self, east, west):
        await self.connect(east, west)
        for message in (Open(), self.report):
            assert type(self.session.verify(await self.send(self.session.sign(message)))) is type(message)
        return self

    async def send(self, message):
        await self.stream.send_all(message if isinstance(message, bytes) else encode_greeting(message))
        return decode_server_greeting(await self.reader.read())

    async def is_closed(self):
        with trio.fail_after(server.IDLE_S_MAX / 2), suppress(trio.BrokenResourceError):  # Not for being idle.
            assert await self.reader.read() is None
        await self.stream.aclose()

    async def is_refused(self, message, reason):
        assert reason in (await self.send(message)).message
        await self.stream.aclose()


async def test_wrong_messages_are_refused_and_reach_no_responder(tmp_path):
    received = []

    async def note(link, payload):
        received.append(payload)
        return b""

    async with linked_regions(tmp_path) as (east, west):
        respond_with(west, note)
        payload = Payload(b"wrong")
        client = await Client().open(east, west)
        recorded = client.session.sign(Payload(b"once"))
        await client.send(recorded)
        await client.is_refused(recorded, "message 2 was replayed")
        await (await client.open(east, west)).is_refused(recorded, "replayed from another connection")
        (await client.open(east, west)).session.sign(payload)
        await client.is_refused(client.session.sign(payload), "message 3 arrived before message 2")
        signed = (await client.open(east, west)).session.sign(payload)
        await client.is_refused(replace(signed, content=signed.content[:-1] + b"x"), "was altered")
        await (await client.open(east, west)).is_refused(Join(b"wrong"), "isn't signed")
        await (await client.open(east, west)).is_refused((FRAME_BYTES_MAX + 1).to_bytes(4, "big"), "1 to 1048576")

        await client.connect(east, west)
        await client.is_refused((16_385).to_bytes(4, "big"), "1 to 16384")
        for stranger in ({"certificate": bytes(32)}, {"region": "north"}):  # A relay's certificate; no such link.
            await client.connect(east, west, **stranger)
            await client.is_refused(client.session.sign(Open()), "hasn't accepted this offer")
        for fields, reason in (({"to_region": "north"}, f"in region {WEST}, not in north"), ({"version": 2}, "not 2")):
            assert reason in (await client.connect(east, west, **fields)).message
            await client.stream.aclose()
        assert set(received) >= {b"once"}
        assert (received.count(b"once"), received.count(b"wrong")) == (1, 0)


async def test_connections_and_messages_are_limited(tmp_path):
    async def respond(link, payload):
        if payload == b"hang":
            await trio.sleep_forever()
        return bytes(PAYLOAD_BYTES_MAX + 1)

    async with linked_regions(tmp_path) as (east, west):
        respond_with(west, respond)
        # EAST's leader would reconnect, and so close the test's connections. Only the test can reach WEST from here on.
        async with operator_of(east) as operator:
            await operator.update_region_link(peer_region=WEST, addresses=[east.config("n0").native.advertised])
        await until_described(east, lambda link: f"not in {WEST}" in (link.error or ""))

        oldest, *kept = [await Client().open(east, west) for _ in range(server.CONNECTIONS_MAX + 1)]
        await oldest.is_closed()
        for client in kept:
            response = client.session.verify(await client.send(client.session.sign(Payload(b"large"))))
            assert "exceeds 1,000,000 bytes" in response.message

        too_long = ({"accounts": (ACCOUNT,) * (ACCOUNTS_MAX + 1)}, {"addresses": ("a:1",) * (ADDRESSES_MAX + 1)})
        for fields in too_long:
            client = kept.pop()
            await client.is_refused(client.session.sign(replace(client.report, **fields)), "is malformed")
        client = kept.pop()
        await client.is_refused(client.session.sign(Payload(b"hang")), "timed out")
        await client.connect(east, west)
        await client.stream.send_all(encode_greeting(client.session.sign(Open())))
        with trio.fail_after(server.IDLE_S_MAX + 1), suppress(trio.BrokenResourceError):
            while await client.reader.read() is not None:
                pass
        for idle in (client, *kept):
            await idle.stream.aclose()


def test_foreign_messages_are_short_and_printable():
    assert printable("\x1b[2J\n" + "ü" * 1_000) == "?[2J?" + "ü" * 395


async def test_no_response_is_sent_after_a_revocation(tmp_path):
    """The operator removes the account, and then the link, while a response is being prepared."""
    async with linked_regions(tmp_path) as (east, west), operator_of(west) as operator:

        async def revoke(link, payload):
            if payload == b"account":
                await operator.update_region_link(peer_region=EAST, add_accounts=[OTHER], remove_accounts=[ACCOUNT])
                await west.until(lambda: not load_link(view(west), EAST).allows(ACCOUNT))
            elif payload == b"link":
                await operator.remove_region_link(peer_region=EAST)
                await west.until(lambda: load_link(view(west), EAST) is None)
            return b"material"

        respond_with(west, revoke)
        for payload, reason in ((b"account", "has changed its link"), (b"link", "has removed the link")):
            client = await Client().open(east, west)
            await client.is_refused(client.session.sign(Payload(payload)), reason)


async def test_link_follows_leaders_and_addresses(tmp_path):
    """WEST grows, and loses the only node that was in its offer. Its new leader then connects too."""
    async with linked_regions(tmp_path) as (east, west):
        for name, az in (("n1", "b"), ("n2", "c")):
            await west.join(name, az=az)
        await west.all_serve()
        respond_with(west, unwrap)
        await until_described(east, lambda link: len(link.addresses) == 3)
        await west.kill("n0")
        wrapped = open_link(east, WEST).wrap(b"!", account=ACCOUNT, binding=b"key")
        assert await call(east, WEST, wrapped) == EAST.encode() + b"!"
        await until_described(west, lambda link: link.connected)


class GatedReplicator:
    def __init__(self):
        self.asked, self.caught_up = trio.Event(), trio.Event()

    async def catch_up(self, channel):
        self.asked.set()
        await self.caught_up.wait()

    async def replicate(self, channel):
        await trio.sleep_forever()

    def oldest_unacknowledged(self, region):
        return 1


async def test_link_is_active_only_after_catching_up(tmp_path):
    async with running_region(tmp_path / EAST, EAST) as east, running_region(tmp_path / WEST, WEST) as west:
        await link(east, west)
        gate = east.node("n0").duties.links.replicator = GatedReplicator()
        async with operator_of(east) as operator:
            await operator.confirm_region_link(peer_region=WEST)
            await gate.asked.wait()
            await until_described(east, lambda link: link.state == "syncing" and (link.lag_seconds or 0) > 1e9)
        assert load_link(view(east), WEST).is_restoring
        with pytest.raises(errors.ValidationException, match="it is syncing"):
            check_link(view(east), WEST, ACCOUNT)
        gate.caught_up.set()
        await until_state(east, WEST, LinkState.ACTIVE)
        assert not load_link(view(east), WEST).is_restoring
