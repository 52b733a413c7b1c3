"""The state machines of linked regions, in memory. Tests decide which messages arrive, when, and how often.

Messages are built and merged by the node's own functions. Key tokens travel as they are, in place of wrapped material.
A region in a version that nodes no longer serve stands for its old release, whose commands `apply` still meets.
"""

from dataclasses import dataclass
from itertools import combinations, count, permutations

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.keys.imports import GetParametersForImport, ImportKeyMaterial, Material
from keycluster.cluster.schema.keys.lifecycle import CompleteKeyDeletion
from keycluster.cluster.schema.keys.records import Refusal, load_key
from keycluster.cluster.schema.keys.rotation import RotateKeyOnDemand
from keycluster.cluster.schema.multi_region.links import (
    SIGNING_KEY_BYTES,
    WRAP_KEY_BYTES,
    AcceptRegionLink,
    ActivateRegionLink,
    ConfirmRegionLink,
    LinkKeys,
    LinkPeer,
    LinkState,
    OfferRegionLink,
    RemoveRegionLink,
    UpdateLinkedRegion,
    link_row,
    load_link,
    load_links,
)
from keycluster.cluster.schema.multi_region.records import is_restoring, load_update, related_keys
from keycluster.cluster.schema.multi_region.replicas import ReplicateKey, UpdatePrimaryRegion
from keycluster.cluster.schema.records import ONLY_ROW, Table, store
from keycluster.cluster.schema.region.clock import CorrectTime, Tick
from keycluster.cluster.state_machine.multi_region.links import hold_links
from keycluster.cluster.types import SECOND, KeyId, LogIndex
from keycluster.cluster.versions import KNOWN
from keycluster.node.kms.upkeep.multi_region import comparison, messages
from keycluster.node.kms.upkeep.multi_region.problems import problems_of
from tests.support.context_on_memory import ACCOUNT
from tests.support.identity_machine import SEALED, IdentityMachine
from tests.support.key_machine import backing_key

A, B, C = REGIONS = ("region-a", "region-b", "region-c")
KEY = KeyId("mrk-" + "ab" * 16)


@dataclass(frozen=True)
class Sent:
    sender: str
    receiver: str
    message: messages.KeyMessage
    acknowledges: int
    is_offer: bool = False  # Whether the request had an offer. Other refusals aren't merged.
    is_response: bool = False


def replicate(region, **fields):
    usual = {"description": "", "policy": None, "tags": (), "bypasses_lockout_check": False, "request_id": bytes(16)}
    return ReplicateKey(KEY, region, **usual | fields)


def hand_over(region):
    return UpdatePrimaryRegion(KEY, region, bytes(16))


def as_proposed_in(version, body):
    """Returns a `ReceiveKeyReport` as the release of that version proposed it: without the later fields."""
    report = body.report
    if report is not None and version < features.ANNOUNCED_DELETIONS.since:
        report = replace(report, is_pending_deletion=False)
    if version >= features.ROSTERS.since:
        return replace(body, report=report)
    if report is not None:
        config = replace(report.config, tenure=0, discarded=b"", is_alone=False, provenance=())
        report = replace(report, roster=None, config=config)
    return replace(body, report=report, region_id="", incarnation=0)


class RelatedRegions(dict):
    """Maps each name in `REGIONS` to its machine. All are linked, and `A` has the primary `KEY`."""

    def __init__(self, *, page=2, versions=(KNOWN.newest,) * 3, **kind):
        super().__init__()
        self.page, self.numbers = page, count(10_000)
        self.clock_errors = dict.fromkeys(REGIONS, 0)
        self.refused = set()  # Pairs of a region and the peer that rejected its incarnation at the last attempt.
        for name, version in zip(REGIONS, versions, strict=True):
            self.found(name, version)
        for name, other in combinations(REGIONS, 2):
            self.link(name, other)
        for name, other in permutations(REGIONS, 2):
            self.catch_up(name, other)
        self[A].create_key(key_id=KEY, lineage=b"l" * 16, **kind)

    # Operators' actions

    def found(self, name, version=KNOWN.newest):
        """Founds an empty region, in place of any earlier one of that name."""
        machine = IdentityMachine(version=version)
        region = replace(machine.region, region=name, region_id=f"{next(self.numbers):032x}")
        store(machine.state, Table.REGION, ONLY_ROW, region)
        self.setdefault(name, machine).state = machine.state  # The clock, log indexes and request ids continue.

    def upgrade(self, name):
        if self[name].region.version < KNOWN.newest:
            self[name].apply_payload(encode_version(KNOWN.newest), EntryKind.VERSION)

    def link(self, one, other):
        """Links two regions with new keys, in place of any earlier link. Both sides are then syncing."""
        keys = LinkKeys(next(self.numbers).to_bytes(SIGNING_KEY_BYTES), bytes(WRAP_KEY_BYTES))
        for name, peer in ((one, other), (other, one)):
            self[name].pass_time(0.001)
            self[name].apply(RemoveRegionLink(peer))
            self[name].ok(OfferRegionLink(peer, (ACCOUNT,), keys, SEALED))
            self[name].ok(AcceptRegionLink(peer, "", LinkPeer(self[peer].region.region_id, keys, (ACCOUNT,), ()), ()))
        self.connect(one, other)

    def restore(self, name, backup):
        """Returns a region to its rows from `KeyMachine.rows`, and holds its links, as `restore` and `recover` do."""
        self.roll_back(name, backup)
        hold_links(self[name].state)

    def roll_back(self, name, backup):
        """Returns a region to earlier rows without its knowledge, as VM snapshots do if it has no archive."""
        self[name].state.tables = {table: dict(rows) for table, rows in backup.items()}
        self[name].pass_time(0.001)

    def set_clocks(self, name, error_ns):
        """Makes a region's clocks wrong by this much. Its leader corrects cluster time if that is due."""
        machine = self[name]
        machine.time += error_ns - self.clock_errors[name]
        self.clock_errors[name] = error_ns
        for body in (Tick(), CorrectTime(machine.time), Tick()):
            machine.apply(body, caller=machine.region_speaks)

    def confirm_links(self, name):
        for link in load_links(self[name].state):
            if link.state is LinkState.HELD:
                self[name].ok(ConfirmRegionLink(link.region))

    def import_material(self, name, material, import_type=None):
        """Imports the material with this 16-byte id. Returns the error's code, or None."""
        machine, secret = self[name], backing_key(next(self.numbers))
        valid_to = machine.time + SECOND
        machine.apply(GetParametersForImport(KEY, "RSAES_OAEP_SHA_256", "RSA_2048", secret, valid_to))
        sealed = Material(material * 2, secret.token, b"")
        return machine.apply(
            ImportKeyMaterial(KEY, secret.id, valid_to, sealed, None, import_type, None, None)
        ).error_code

    # Queries

    def causes(self, name):
        """Returns the names of the key's problems in a region."""
        key = self.key(name)
        return set() if key is None else {one.cause.name for one in problems_of(self[name].state, key)}

    def key(self, name):
        return load_key(self[name].state, KEY)

    def config(self, name):
        return self.key(name).multi_region.config

    def state(self, name):
        return self.key(name).state_at(self[name].time)

    def primaries(self):
        return [name for name in REGIONS if self.key(name) and self.key(name).multi_region.is_primary]

    def rotation(self):
        return RotateKeyOnDemand(KEY, backing_key(next(self.numbers)))

    def change_link(self, name, other, **fields):
        store(self[name].state, Table.LINKS, link_row(other), replace(load_link(self[name].state, other), **fields))

    # The work of the leaders

    def connect(self, one, other):
        """Exchanges the link's reports. Returns a value that identifies the connection, or None if it fails."""
        links = load_link(self[one].state, other), load_link(self[other].state, one)
        self.refused -= {(one, other), (other, one)}
        if not all(link and link.is_open for link in links) or links[0].keys != links[1].keys:
            return None
        for here, there in permutations(links):
            machine = self[there.region]
            peer = replace(here.peer, incarnation=there.incarnation, accounts=there.accounts)
            if peer != here.peer:
                peer = replace(peer, index=len(self[here.region].entries))
                if machine.apply(UpdateLinkedRegion(here.region, peer), caller=machine.region_speaks).error_code:
                    self.refused.add((here.region, there.region))
        if self.refused & {(one, other), (other, one)}:
            return None
        return frozenset((link.region, link.keys, link.incarnation) for link in links)

    def carries(self, sender, receiver, state=LinkState.ACTIVE):
        link = self.connect(sender, receiver) and load_link(self[sender].state, receiver)
        return bool(link) and link.state is state and link.carries(ACCOUNT)

    def catch_up(self, name, other):
        """Fetches the key over a syncing link, and activates the link."""
        machine = self[name]
        if self.carries(name, other, LinkState.SYNCING) and self.key(name):
            back = load_link(self[other].state, name)
            is_known = related_keys(machine.state, other, limit=1)
            if is_known or messages.key_list(self[other].state, back, back.peer, "").keys:
                listed = None
                while listed != (listed := self.request(name, other).message.material_ids):
                    self.exchange(name, other, knows_lineage=not is_known)
        if self.connect(name, other) and (link := load_link(machine.state, other)).state is LinkState.SYNCING:
            machine.ok(ActivateRegionLink(other, link.incarnation), caller=machine.region_speaks)

    def differs(self, name, other):
        """Whether a comparison would make `name` exchange the key."""
        if self[name].region.version < features.ROSTERS.since or not self.carries(name, other):
            return False
        link, back = load_link(self[name].state, other), load_link(self[other].state, name)
        page = comparison.page_after(self[name].state, link, link.peer, "")
        if self[other].region.version < features.ROSTERS.since:
            return bool(page.outdated)
        return bool(page.to_exchange(comparison.differences(self[other].state, back, back.peer, page.request)))

    def queued(self):
        """Returns the pairs of sender and receiver between which the key would be sent."""
        return [
            (name, other)
            for name, other in permutations(REGIONS, 2)
            if load_update(self[name].state, other, KEY)
            and not is_restoring(self[name].state, ACCOUNT)
            and self.carries(name, other)
        ]

    def request(self, sender, receiver, **how):
        state = self[sender].state
        queued = load_update(state, receiver, KEY)
        message = messages.request_for(state, receiver, load_link(state, receiver).peer, ACCOUNT, KEY, **how)
        is_offer = message.report is not None and message.report.offer is not None
        return Sent(sender, receiver, message, queued.index if queued else 0, is_offer)

    def deliver(self, sent):
        """Applies a message. Returns the response if it is a request."""
        if sent.message.refusal and not sent.is_offer:
            return None
        machine = self[sent.receiver]
        index, peer = LogIndex(sent.acknowledges if sent.is_response else 0), load_link(machine.state, sent.sender).peer
        body = messages.command_for(
            machine.state, sent.sender, peer, sent.message, seal=lambda _, one: one.secret, acknowledges=index
        )
        error = machine.apply(as_proposed_in(machine.region.version, body), caller=machine.region_speaks).error()
        if sent.is_response:
            assert error is None or error.code in ("AccessDeniedException", "AlreadyExistsException"), error
            return None
        if error is None:
            reply = messages.response_to(
                machine.state, sent.sender, peer, sent.message, wrap=lambda _, one: one.token, limit=self.page
            )
        else:
            reply = messages.KeyMessage(ACCOUNT, KEY, refusal=Refusal(sent.receiver, error.code, error.message))
        return Sent(sent.receiver, sent.sender, reply, sent.acknowledges, sent.is_offer, is_response=True)

    def exchange(self, sender, receiver, **how):
        response = self.deliver(self.request(sender, receiver, **how))
        self.deliver(response)
        return response.message

    def settle(self, *, without=""):
        """Exchanges messages until the links are idle, except those of the region `without`."""
        for _ in range(100):
            pairs = [pair for pair in self.queued() if without not in pair]
            if not pairs:
                return
            for pair in pairs:
                self.exchange(*pair)
        raise AssertionError(f"the links never become idle: {pairs}")

    def synchronise(self, *, without=""):
        """Activates the syncing links, compares once in each direction, and settles."""
        pairs = [pair for pair in permutations(REGIONS, 2) if without not in pair]
        for pair in pairs:
            self.catch_up(*pair)
        for pair in pairs:
            if self.differs(*pair):
                self.exchange(*pair)
        self.settle(without=without)

    def run(self, name, body, *, without=""):
        response = self[name].ok(body)
        self.settle(without=without)
        return response

    def delete(self, name):
        """Destroys the key if its deletion is due within a month. Returns whether it did."""
        key = self.key(name)
        if key is None or key.deletion_at is None:
            return False
        for machine in self.values():
            machine.pass_time(31 * 86_400)
        return (
            not self[name].apply(CompleteKeyDeletion(KEY, key.deletion_at), caller=self[name].region_speaks).error_code
        )


def with_replicas(*names, **how):
    regions = RelatedRegions(**how)
    for name in names:
        regions.run(A, replicate(name))
    return regions
