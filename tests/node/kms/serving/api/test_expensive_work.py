"""Expensive requests are charged to their account, and no batch or page of them holds the event loop."""

import json
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from typing import Any

import msgspec
import pytest
import trio
import trio.testing
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from keycluster.cluster.schema.iam.inline_policies import PutUserPolicy
from keycluster.cluster.wire import iam
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import SerializationException, ValidationException
from keycluster.cluster.wire.frames import REQUESTS_PER_FRAME_MAX, FrameMalformed, decode_requests
from keycluster.cluster.wire.strict import BYTES_MAX, VALUES_MAX, StrictDecoder
from keycluster.node.common.identity.pki import is_issued_by
from keycluster.node.common.server_limits import BATCH_SECONDS
from keycluster.node.kms.serving.api.cpu_debts import BURST_SECONDS, SHARE
from keycluster.node.kms.serving.api.fair_scheduler import FairScheduler
from keycluster.node.kms.serving.handlers.iam.pages import PAGE_CHARACTERS_MAX
from tests.support.context_on_memory import ACCOUNT
from tests.support.expensive_requests import MANY_NAMES, document
from tests.support.identity_machine import trust_policy
from tests.support.node.kms.serving.api.region import ServingRegion
from tests.support.policy_region import ROOT, PolicyRegion

EXPENSIVE, CHEAP = 0.010, 0.0001


class Load:
    """Accounts that send one request after the other. Time passes only by their work, and while all of them wait."""

    def __init__(self, clock: trio.testing.MockClock) -> None:
        self._clock = clock
        self._cpu = 0.0
        self.scheduler = FairScheduler(cpu_time=lambda: self._cpu)
        self.used: dict[str, float] = {}

    def work(self, account: str, seconds: float, *, waits: float = 0.0, is_batch: bool = False) -> None:
        self._clock.jump(seconds + waits)
        self._cpu += seconds
        self.used[account] = self.used.get(account, 0.0) + seconds
        self.scheduler.is_batch = is_batch

    async def send(self, account: str, seconds: float, pause: float = 0.0, **how: Any) -> None:
        while True:
            await self.scheduler.run(account, partial(self.work, account, seconds, **how))
            await trio.sleep(pause)

    async def run(self, seconds: float, *senders: Callable[[], Any]) -> None:
        with trio.move_on_after(seconds):
            async with trio.open_nursery() as nursery:
                for sender in senders:
                    nursery.start_soon(sender)


@pytest.mark.parametrize("connections", [1, 20])
async def test_expensive_requests_get_their_share(autojump_clock: trio.testing.MockClock, connections: int) -> None:
    load = Load(autojump_clock)
    await load.run(20, partial(load.send, "other", CHEAP, 0.05), *[partial(load.send, "a", EXPENSIVE)] * connections)
    assert 20 * SHARE <= load.used["a"] <= 20 * SHARE + BURST_SECONDS + (connections + 2) * EXPENSIVE
    assert load.used["other"] > 350 * CHEAP
    assert not load.scheduler.is_delayed("other")


async def test_an_account_alone_is_not_delayed(autojump_clock: trio.testing.MockClock) -> None:
    load = Load(autojump_clock)
    await load.run(5, partial(load.send, "a", EXPENSIVE))
    assert load.used["a"] > 4.9


@pytest.mark.parametrize("how", [{"seconds": CHEAP, "waits": EXPENSIVE}, {"seconds": EXPENSIVE, "is_batch": True}])
async def test_a_busy_machine_and_ordinary_batches_are_not_charged(
    autojump_clock: trio.testing.MockClock, how: dict[str, Any]
) -> None:
    load = Load(autojump_clock)
    await load.run(5, partial(load.send, "other", CHEAP, 0.05), partial(load.send, "a", **how))
    assert load.used["a"] > 450 * how["seconds"]


@pytest.mark.parametrize(("seconds", "largest"), [(EXPENSIVE, 1), (0.0009, 1 + int(BATCH_SECONDS / 0.0009))])
async def test_a_slow_batch_is_answered_over_several_turns(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch, seconds: float, largest: int
) -> None:
    region, by_turn = ServingRegion(), [0]
    random_bytes = region.context.entropy.random_bytes

    def slowly(count: int) -> bytes:
        if count == 77:
            autojump_clock.jump(seconds)
            by_turn[-1] += 1
        return random_bytes(count)

    class Turns(trio.abc.Instrument):
        def after_io_wait(self, timeout: float) -> None:
            by_turn.append(0)

    monkeypatch.setattr(region.context.entropy, "random_bytes", slowly)
    async with region.native() as client:
        trio.lowlevel.add_instrument(Turns())
        requests = [client.request("GenerateRandom", {"NumberOfBytes": 77}) for _ in range(40)]
        await client.send_frame(msgspec.msgpack.encode(requests))
        replies = await client.replies(40)
        assert not any(reply.failed for reply in replies.values())
        assert max(by_turn) == largest
        assert not (await client.ask("GenerateRandom", {"NumberOfBytes": 1})).failed


def test_a_frame_has_a_bounded_number_of_requests() -> None:
    request = [1, "", 1, None, None]
    assert len(decode_requests(msgspec.msgpack.encode([request] * REQUESTS_PER_FRAME_MAX))) == REQUESTS_PER_FRAME_MAX
    for count in REQUESTS_PER_FRAME_MAX + 1, 70_000:
        with pytest.raises(FrameMalformed, match="at most 4,096 requests"):
            decode_requests(msgspec.msgpack.encode([request] * count))


def decoders(kind: type[msgspec.Struct]) -> list[Callable[[Any], Any]]:
    decoder = StrictDecoder(kind)
    return [
        lambda content: decoder.from_json(json.dumps(content).encode()),
        lambda content: decoder.from_msgpack(msgspec.msgpack.encode(content)),
    ]


@pytest.mark.parametrize("decode", decoders(wire.CreateGrantRequest))
@pytest.mark.parametrize(
    "members",
    [
        {"Operations": ["Decrypt"] * (VALUES_MAX + 1)},
        {"Constraints": {"EncryptionContextEquals": dict.fromkeys(map(str, range(VALUES_MAX)), "")}},
        {"Unknown": [[{}] * 100] * 100},
        {"Unknown": [""] * 20_000},
    ],
)
def test_a_request_has_a_bounded_number_of_entries(decode: Callable[[Any], Any], members: dict[str, Any]) -> None:
    with pytest.raises(SerializationException, match="at most 4,096 entries"):
        decode({"KeyId": "a", "Operations": ["Decrypt"], **members})


def test_the_largest_real_requests_are_within_the_limits() -> None:
    contexts = dict.fromkeys(("SourceEncryptionContext", "DestinationEncryptionContext"), MANY_NAMES)
    for decode in decoders(wire.ReEncryptRequest):
        assert decode({"DestinationKeyId": "a", **contexts}).source_encryption_context == MANY_NAMES
    policy = '\\",[{\\' * 5_000  # Nothing in a string is an entry.
    for decode in decoders(wire.PutKeyPolicyRequest):
        assert decode({"Policy": policy, "KeyId": "," * 2_000}).policy == policy
    with pytest.raises(ValidationException, match="at most 262,144 bytes"):
        decoders(wire.DescribeKeyRequest)[1]({"KeyId": "a", "Unknown": "x" * BYTES_MAX})


def test_repeated_operations_of_a_grant_reach_the_log_once() -> None:
    region = PolicyRegion()
    operations = ("Decrypt", "Encrypt") * 1_000
    request = wire.CreateGrantRequest(key_id=region.key(), grantee_principal=ROOT, operations=operations)
    assert region.body("CreateGrant", request).operations == ("Decrypt", "Encrypt")


def test_a_trust_anchor_with_a_long_exponent_has_issued_nothing() -> None:
    def self_signed(key: rsa.RSAPrivateKey) -> bytes:
        name, day = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "CA")]), datetime(2026, 1, 1, tzinfo=UTC)
        builder = x509.CertificateBuilder(name, name, key.public_key(), 1, day, day)
        return builder.sign(key, SHA256()).public_bytes(Encoding.DER)

    usual = rsa.generate_private_key(65_537, 2_048)
    numbers = usual.private_numbers()
    p, q, d = numbers.p, numbers.q, 65_537  # The two exponents change places.
    public = rsa.RSAPublicNumbers(numbers.d, p * q)
    slow = rsa.RSAPrivateNumbers(p, q, d, d % (p - 1), d % (q - 1), numbers.iqmp, public).private_key()
    assert is_issued_by(self_signed(usual), self_signed(usual))
    assert not is_issued_by(self_signed(slow), self_signed(slow))


def test_pages_of_users_and_roles_end_early_if_policies_are_long() -> None:
    region, names = PolicyRegion(), [f"name{number:02}" for number in range(25)]
    for name in names:
        region.identities.create_role(name, trust_policy=trust_policy({"AWS": ACCOUNT}).ljust(8_192))
        region.identities.create_user(name)
        region.change(PutUserPolicy(name, "p", document([]).ljust(32_768)))
    for operation, request, member, size in (
        ("iam:ListRoles", iam.ListRolesRequest, "role", 8_192),
        ("iam:ListUsers", iam.ListUsersRequest, "user", 4_096),
    ):
        pages = [region.read(operation, request())]
        while pages[-1].is_truncated:
            pages.append(region.read(operation, request(marker=pages[-1].marker)))
        entries = [getattr(page, f"{member}s") for page in pages]
        assert len(entries[0]) == PAGE_CHARACTERS_MAX // size
        assert [getattr(entry, f"{member}_name") for page in entries for entry in page] == names
