"""The state machines of linked regions, in memory. Tests decide which messages arrive, when, and how often.

Messages are built and merged by the node's own functions. Key tokens travel as they are, in place of wrapped material.
"""

from dataclasses import dataclass
from itertools import count, permutations

from msgspec.structs import replace

from keycluster.cluster.schema.keys.lifecycle import CompleteKeyDeletion
from keycluster.cluster.schema.keys.records import Refusal, load_key
from keycluster.cluster.schema.keys.rotation import RotateKeyOnDemand
from keycluster.cluster.schema.multi_region.links import LinkKeys, LinkPeer, LinkRecord, LinkState, link_row, load_link
from keycluster.cluster.schema.multi_region.records import is_restoring, load_update
from keycluster.cluster.schema.multi_region.replicas import ReplicateKey, UpdatePrimaryRegion
from keycluster.cluster.schema.records import ONLY_ROW, Table, store
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.types import KeyId, LogIndex
from keycluster.node.multi_region import messages
from tests.support.context_on_memory import ACCOUNT
from tests.support.identity_machine import IdentityMachine
from tests.support.key_machine import backing_key

A, B, C = REGIONS = ("region-a", "region-b", "region-c")
KEY = KeyId("mrk-" + "ab" * 16)
_KEYS = LinkKeys(b"", b"")


@dataclass(frozen=True)
class Sent:
    sender: str
    receiver: str
    message: messages.KeyMessage
    acknowledges: int
    is_response: bool = False


def replicate(region, **fields):
    usual = {"description": "", "policy": None, "tags": (), "bypasses_lockout_check": False, "request_id": bytes(16)}
    return ReplicateKey(KEY, region, **usual | fields)


def hand_over(region):
    return UpdatePrimaryRegion(KEY, region, bytes(16))


class RelatedRegions(dict):
    """Maps each name in `REGIONS` to its machine. All are linked, and `A` has the primary `KEY`."""

    def __init__(self, *, page=2, **kind):
        super().__init__({name: IdentityMachine() for name in REGIONS})
        self.page, self._numbers = page, count(10_000)
        for name, machine in self.items():
            store(machine.state, Table.REGION, ONLY_ROW, replace(load_region(machine.state), region=name))
        for name, other in permutations(REGIONS, 2):
            peer = LinkPeer("", _KEYS, (ACCOUNT,), ())
            link = LinkRecord(other, LinkState.ACTIVE, (ACCOUNT,), _KEYS, b"", 0, peer=peer)
            store(self[name].state, Table.LINKS, link_row(other), link)
        self[A].create_key(key_id=KEY, lineage=b"l" * 16, **kind)

    def key(self, name):
        return load_key(self[name].state, KEY)

    def config(self, name):
        return self.key(name).multi_region.config

    def state(self, name):
        return self.key(name).state_at(self[name].time)

    def primaries(self):
        return [name for name in REGIONS if self.key(name) and self.key(name).multi_region.is_primary]

    def rotation(self):
        return RotateKeyOnDemand(KEY, backing_key(next(self._numbers)))

    def change_link(self, name, other, **fields):
        store(self[name].state, Table.LINKS, link_row(other), replace(load_link(self[name].state, other), **fields))

    def queued(self):
        """Returns the pairs of sender and receiver between which the key would be sent."""
        return [
            (name, other)
            for name, other in permutations(REGIONS, 2)
            if load_update(self[name].state, other, KEY) and not is_restoring(self[name].state, ACCOUNT)
        ]

    def request(self, sender, receiver):
        queued = load_update(self[sender].state, receiver, KEY)
        message = messages.request_for(self[sender].state, receiver, ACCOUNT, KEY)
        return Sent(sender, receiver, message, queued.index if queued else 0)

    def deliver(self, sent):
        """Applies a message. Returns the response if it is a request."""
        machine = self[sent.receiver]
        index = LogIndex(sent.acknowledges if sent.is_response else 0)
        body = messages.command_for(machine.state, sent.sender, sent.message, lambda _, one: one.secret, index)
        error = machine.apply(body, caller=machine.region_speaks).error()
        if sent.is_response:
            assert error is None
            return None
        if error is None:
            reply = messages.response_to(machine.state, sent.sender, sent.message, lambda _, one: one.token, self.page)
        else:
            reply = messages.KeyMessage(ACCOUNT, KEY, refusal=Refusal(sent.receiver, error.code, error.message))
        return Sent(sent.receiver, sent.sender, reply, sent.acknowledges, is_response=True)

    def exchange(self, sender, receiver):
        response = self.deliver(self.request(sender, receiver))
        self.deliver(response)
        return response.message

    def settle(self, *, without=""):
        """Exchanges messages until the links are idle, except those of the region `without`."""
        for _ in range(500):
            pairs = [pair for pair in self.queued() if without not in pair]
            if not pairs:
                return
            for pair in pairs:
                self.exchange(*pair)
        raise AssertionError(f"the links never become idle: {pairs}")

    def run(self, name, body, *, without=""):
        response = self[name].ok(body)
        self.settle(without=without)
        return response

    def delete(self, name):
        """Destroys the key if its deletion has a date. Returns whether it did."""
        key = self.key(name)
        if key is None or key.deletion_at is None:
            return False
        for machine in self.values():
            machine.pass_time(31 * 86_400)
        self[name].ok(CompleteKeyDeletion(KEY, key.deletion_at), caller=self[name].region_speaks)
        return True
