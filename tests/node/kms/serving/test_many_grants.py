"""10,000 grants on a key don't slow down its use."""

from collections.abc import Mapping
from statistics import median
from time import process_time
from typing import Any

import pytest
from msgspec.structs import replace

from keycluster.cluster.policies import Principal, root
from keycluster.cluster.schema.keys.grants import CreateGrant, RevokeGrant
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.schema.region.clock import ClockRecord
from keycluster.cluster.state_machine.keys.grants import create_grant, revoke_grant
from keycluster.cluster.state_machine.transition import Transition
from keycluster.cluster.types import KeyId, LogIndex, RunningTime
from keycluster.cluster.versions import KNOWN
from keycluster.cluster.wire.operations import EncryptRequest
from keycluster.node.kms.serving.caches.grant_cache import GrantCache
from tests.support.context_on_memory import NOW, ContextOnMemory
from tests.support.key_machine import bytes_of

MANY = 10_000
ROUND, ROUNDS = 20, 40
BUSY, QUIET = root("000000000001"), root("000000000002")
"""The first has half of the grants on a key, each for another encryption context. The second has one."""


class GrantedRegion(ContextOnMemory):
    """Grants come and go as their commands would have it. The node's caches hear of the changed rows alone."""

    def __init__(self) -> None:
        super().__init__()
        self.grants = GrantCache(self.context.cache)

    def carry_out(self, *bodies: CreateGrant | RevokeGrant) -> None:
        region = replace(self.context.region_record, version=KNOWN.newest)
        self.state.touched.clear()
        for body in bodies:
            transition = Transition(
                self.state, region, LogIndex(1), ClockRecord(NOW, RunningTime(0)), self.caller(), None
            )
            transition.operation = OPERATIONS[type(body).__name__]
            if isinstance(body, CreateGrant):
                create_grant(transition, body)
            else:
                revoke_grant(transition, body)
        self.context.invalidate(self.state.touched)

    def grant_for(self, key_id: KeyId, principal: Principal, context: Mapping[str, str]) -> str:
        """Looks up the grant as a node does for each Encrypt."""
        return self.grants.allowing(self.context.view, key_id, principal, "kms:Encrypt", context)

    def cost(self, key_id: KeyId, principal: Principal) -> float:
        """Returns the CPU time in µs of an Encrypt that a grant allows."""
        context, began = {"file": "7"}, process_time()
        for _ in range(ROUND):
            assert self.grant_for(key_id, principal, context)
            self.ask(EncryptRequest(key_id=key_id, plaintext=b"a secret", encryption_context=context))
        return (process_time() - began) * 1e6 / ROUND


def grants_on(key_id: KeyId, count: int) -> list[CreateGrant]:
    """Half of them for one principal, the others for one each."""
    grants = [grant(key_id, 0, QUIET.arn)]
    for number in range(1, count):
        if number % 2:
            grants.append(grant(key_id, number, BUSY.arn, equals=(("file", str(number)),)))
        else:
            grants.append(grant(key_id, number, root(f"1{number:011}").arn))
    return grants


def grant(key_id: KeyId, number: int, grantee: str, *, equals: Any = None) -> CreateGrant:
    drawn = bytes_of("grant", number, count=32)
    return CreateGrant(key_id, grantee, None, ("Encrypt", "Decrypt"), None, equals, None, None, None, None, drawn)


@pytest.mark.slow
def test_an_encrypt_costs_the_same_beside_10000_grants() -> None:
    """Whether they are others' or the caller's own."""
    region = GrantedRegion()
    few, many = region.add_key().key_id, region.add_key().key_id
    region.carry_out(*grants_on(few, 8), *grants_on(many, MANY))
    for principal in (QUIET, BUSY):
        # Each round is compared in itself: the machine's speed changes between rounds, and one quick moment would
        # decide a comparison of the best.
        rounds = [(region.cost(few, principal), region.cost(many, principal)) for _ in range(ROUNDS)]
        beside_few, beside_many = map(median, zip(*rounds, strict=True))
        print(f"an Encrypt beside 8 grants: {beside_few:.1f} µs, beside {MANY:,}: {beside_many:.1f} µs")
        assert median(many / few for few, many in rounds) < 1.15


def test_grants_count_and_end_with_the_next_request() -> None:
    """The grantee is cached, and was denied just before."""
    region = GrantedRegion()
    key_id = region.add_key().key_id
    region.carry_out(*grants_on(key_id, 8))
    for number in range(10, 20):
        context = {"file": str(number)}
        assert not region.grant_for(key_id, BUSY, context)
        new = grant(key_id, number, BUSY.arn, equals=tuple(context.items()))
        region.carry_out(new)
        assert region.grant_for(key_id, BUSY, context) == new.drawn.hex()
        region.carry_out(RevokeGrant(key_id, new.drawn.hex()))
        assert not region.grant_for(key_id, BUSY, context)
