"""A simulated region: its nodes, and an operator's actions on it.

    async with open_region(seed="7", trace=trace) as region:
        region.put_up(template.shape, template.files, template.client_ca)
        await region.all_serve(template.shape)

Nodes are machines that come and go, and their ids are never reused. All randomness comes from the seed, with a separate
generator for each purpose, so that one part's draws don't affect another's.
"""

import random
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import msgspec
import trio

from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.raft.messages import Membership
from keycluster.cluster.schema.commands import hash_parameters
from keycluster.cluster.schema.region.members import MemberRecord, MemberRole, MemberState, load_members
from keycluster.cluster.schema.region.records import region_version
from keycluster.cluster.store.state import StateView
from keycluster.cluster.types import MILLISECOND, SECOND, AccountId, NodeId
from keycluster.cluster.versions import FIRST, OLDEST_SERVED
from keycluster.cluster.wire.errors import KmsError
from keycluster.cluster.wire.frames import REQUEST_ID_BYTES
from keycluster.node.common.server_limits import DEFAULT_LIMITS
from keycluster.node.common.settings.addresses import split_address
from keycluster.node.common.settings.listeners import ListenerConfig
from keycluster.node.common.settings.seals import SealConfig, SealKind
from keycluster.node.hsm.config import HsmConfig
from keycluster.node.kms.config import ArchiveConfig, AuditConfig, NodeConfig
from keycluster.node.kms.serving.framework.operator_context import OperatorCall
from keycluster.node.kms.serving.registry import request_type
from keycluster.node.kms.upkeep.consensus.raft_driver import DEFAULT_RETENTION
from keycluster.node.kms.upkeep.identity.access_keys import AccessKeySecret
from keycluster.node.kms.upkeep.membership.bootstrap import found_region
from keycluster.node.kms.upkeep.membership.join_token import JoinToken, parse_join_token
from keycluster.node.kms.upkeep.membership.joining import JoinFailed, join_region
from keycluster.node.kms.upkeep.membership.release import THIS_RELEASE
from keycluster.simulations.disk import CrashDisk
from keycluster.simulations.region.checks.logs import captured_logs
from keycluster.simulations.region.checks.state_checks import StateChecks
from keycluster.simulations.region.environment.clock import DRIFT_PPM_MAX, SimClock
from keycluster.simulations.region.environment.network import SimNetwork
from keycluster.simulations.region.environment.objects import ARCHIVE, TRAIL, SimObjectStore
from keycluster.simulations.region.environment.wire import Wire
from keycluster.simulations.region.hsms.machine import SimHsm
from keycluster.simulations.region.node import NodeState, SimNode, WatchedNode
from keycluster.simulations.trace import Trace

REGION = "us-east-1"
ACCOUNT = AccountId("123456789012")
ACCESS_KEY = AccessKeySecret("AKIAEXAMPLEEXAMPLE12", "secretsecretsecretsecret")
"""The access key of the region's first operator."""
OTHER_ACCOUNTS = (AccountId("210987654321"), AccountId("333333333333"))

MACHINE_UP_NS_MAX = 30 * 24 * 3600 * SECOND  # The longest uptime of a machine at the start of a run.
QUARTZ_PPM_MAX = 50  # The rate error of clocks without a fault.
SKEW_NS_MAX = 500 * MILLISECOND  # The largest offset of a wall clock at the start of a run.
PEER_PORT, NATIVE_PORT, AWS_PORT = 7001, 7002, 7003
# An account's clients must not reach their share of this (`checkers/refusals.py`), although each call to the AWS API
# that waits for a stalled disk holds a connection.
CONNECTIONS_MAX = DEFAULT_LIMITS.connections_max
DELIVER_SECONDS = 5
DIGEST_SECONDS = 10
OPERATION_S_MAX = 20.0
ANSWER_S_MAX = 5.0
ASK_AGAIN_S = 0.05
JOIN_S_MAX = 60.0
FINAL = "refused ("  # Appears in the message of a `JoinFailed` that retrying can't fix.
RESTART_NS = 1 * SECOND  # The delay before a supervisor restarts a process that has exited.


class NodeGone(Exception):
    """The node died while it was handling the request."""


TOO_LATE = (trio.TooSlowError, NodeGone)


@dataclass(frozen=True, slots=True)
class Site:
    """A region's name and addresses. Regions on one network need different node names and loopback subnets."""

    region: str
    node_letter: str
    subnet: int


FIRST_SITE = Site(REGION, "n", 0)


@dataclass(frozen=True, slots=True)
class MemberShape:
    name: NodeId
    az: str
    role: MemberRole


@dataclass(frozen=True, slots=True)
class RegionShape:
    """The numbers of voters, learners and AZs in a region."""

    voters: int
    learners: int = 0
    azs: int = 3
    site: Site = FIRST_SITE

    def members(self) -> list[MemberShape]:
        """The members in the order in which they join, spread over the AZs."""
        return [
            MemberShape(
                NodeId(f"{self.site.node_letter}{number}"),
                az_name(number % self.azs),
                MemberRole.VOTER if number < self.voters else MemberRole.LEARNER,
            )
            for number in range(self.voters + self.learners)
        ]


def az_name(number: int) -> str:
    return "abc"[number]


class SimRegion:
    """A simulated region and its operator. Create it with `open_region`."""

    def __init__(
        self,
        seed: str,
        site: Site,
        *,
        wire: Wire,
        network: SimNetwork,
        nursery: trio.Nursery,
        checks: StateChecks,
        wall_ns: int,
    ) -> None:
        """`wall_ns` is the offset of all wall clocks."""
        self.site = site
        self.wire = wire
        self.network = network
        self.nodes: dict[NodeId, SimNode] = {}
        """All nodes that ever existed, in the order of their numbers."""
        self.hsms: dict[NodeId, SimHsm] = {}
        """The machines of tenants' HSM nodes, which aren't members of the region."""
        self.removed: set[NodeId] = set()
        """Nodes whose removal was requested."""
        self.asked_to_leave: set[NodeId] = set()
        """Nodes whose removal or join has an unknown outcome. Their removal is requested again at the end of the run.
        """
        self.frozen: set[NodeId] = set()
        """Nodes that must not be started."""
        self.objects = SimObjectStore(f"{seed}/objects")
        """The object store to which all nodes deliver their audit records."""
        self.archive_objects = SimObjectStore(f"{seed}/archive", ARCHIVE)
        self.archive: ArchiveConfig | None = None
        """The archive's settings on machines added from now on."""
        self.client_ca = b""  # DER.
        self.access_keys = {ACCOUNT: ACCESS_KEY}
        """An operator's access key for each account."""
        self.azs = 1
        self.retention = DEFAULT_RETENTION
        self.wal_pages_large: int | None = None
        """The size of the write-ahead log at which checkpoints begin. Like `retention`, it applies to machines added
        from now on."""
        self.processes = 1
        """The number of processes on each machine added from now on."""
        self.release = THIS_RELEASE
        """The release installed on machines added from now on."""
        self.older = THIS_RELEASE
        """The release that nodes can be downgraded to until the region's version rises."""
        self.members_move = False
        """Whether a node has tried to join or leave since the region was started."""
        self.unfinished: dict[NodeId, tuple[SimNode, JoinToken]] = {}
        """Joins that got no response and may be repeated."""
        self._tokens_asked = self._machines = self._tries = 0
        self._voters: list[NodeId] = []
        self._down_until_ns: dict[NodeId, int] = {}
        self.checks = checks
        self.checks.nodes = self.nodes
        self._moved = trio.Event()
        self._is_watched = False
        self.checks.on_move = self._move
        self.checks.failed_disks.after = wire.after
        self.checks.on_end = lambda node: wire.after(RESTART_NS, self.start, node)
        self._seed = seed
        self._rng = random.Random(f"{seed}/operator")
        self._nursery = nursery
        self._wall_ns = wall_ns

    # Machines

    def add_machine(self, name: NodeId, *, az: str, role: MemberRole) -> SimNode:
        """Adds a machine with an empty disk."""
        node = self.nodes[name] = self._machine(name, az=az, role=role)
        return node

    def spare_machine(self) -> SimNode:
        """Returns a machine with an empty disk that isn't part of the region. The caller closes its disk."""
        return self._machine(self.new_name(), az=az_name(0), role=MemberRole.VOTER)

    def _machine(self, name: NodeId, *, az: str, role: MemberRole) -> SimNode:
        rng = random.Random(f"{self._seed}/machine/{name}")
        clock = SimClock(
            self.wire,
            base_ns=rng.randrange(MACHINE_UP_NS_MAX),
            ppm=_rate(random.Random(f"{self._seed}/clock/{name}")),
            wall_offset_ns=self._wall_ns + rng.randint(-SKEW_NS_MAX, SKEW_NS_MAX),
        )
        self.network.links.place(name, az, region=self.site.region)
        node = SimNode(
            replace(_config(self.site, name, az=az, role=role), processes=self.processes, archive=self.archive),
            disk=CrashDisk(rng.getrandbits(48)),
            clock=clock,
            wire=self.wire,
            network=self.network,
            nursery=self._nursery,
            watch=self.checks,
            seed=self._seed,
            objects=self.objects,
            archive=self.archive_objects,
        )
        node.retention, node.wal_pages_large = self.retention, self.wal_pages_large
        node.release = self.release
        return node

    def add_hsm(self, config: HsmConfig) -> SimHsm:
        """Adds a tenant's machine with an empty disk."""
        rng = random.Random(f"{self._seed}/machine/{config.node}")
        wall_ns = self._wall_ns + rng.randint(-SKEW_NS_MAX, SKEW_NS_MAX)
        self.network.links.place(config.node, config.az)
        hsm = self.hsms[config.node] = SimHsm(
            config,
            disk=CrashDisk(rng.getrandbits(48)),
            clock=SimClock(self.wire, base_ns=rng.randrange(MACHINE_UP_NS_MAX), wall_offset_ns=wall_ns),
            wire=self.wire,
            network=self.network,
            nursery=self._nursery,
            checks=self.checks,
            seed=self._seed,
        )
        return hsm

    def put_up(
        self,
        shape: RegionShape,
        files: Mapping[NodeId, Mapping[Path, bytes]],
        client_ca: bytes,
        access_keys: Mapping[AccountId, AccessKeySecret] | None = None,
    ) -> None:
        """Starts the machines of a prebuilt region from their files, running `release`."""
        self.older = self.release
        self.client_ca = client_ca
        self.access_keys.update(access_keys or {})
        self.azs = shape.azs
        for member in shape.members():
            node = self.add_machine(member.name, az=member.az, role=member.role)
            node.disk.fill(files[member.name])
            node.start()
        self._machines = len(self.nodes)
        self._voters = [member.name for member in shape.members() if member.role is MemberRole.VOTER]

    def start(self, node: SimNode) -> None:
        """Starts the node as a supervisor would, unless a fault keeps it down."""
        if node.name not in self.frozen and self.wire.now_ns >= self._down_until_ns.get(node.name, 0):
            node.start()

    def start_after(self, node: SimNode, down_ns: int) -> None:
        """Keeps the node down for at least this long."""
        until = self.wire.now_ns + down_ns
        self._down_until_ns[node.name] = max(until, self._down_until_ns.get(node.name, 0))
        self.wire.at(until, self.start, node)

    def start_now(self, node: SimNode) -> None:
        """Starts the node now, cancelling any delay set by `start_after`."""
        self._down_until_ns.pop(node.name, None)
        self.start(node)

    def known_voters(self) -> list[NodeId]:
        """Returns the sorted voters from the newest state, or the last known ones if no node is running."""
        membership = self.membership()
        if membership is not None:
            self._voters = sorted(membership.voters)
        return list(self._voters)

    async def found(self, name: NodeId, *, az: str) -> None:
        """Creates the region on its first node, and waits until that node serves."""
        node = self.add_machine(name, az=az, role=MemberRole.VOTER)
        environment = node.environment("founding")
        # In the oldest version, because a node may start with the previous release.
        founded = found_region(
            node.config, account=ACCOUNT, access_key=ACCESS_KEY, environment=environment, version=OLDEST_SERVED
        )
        self.client_ca = founded.client_ca
        node.start()
        await self.until(lambda: self.serving() == [node])

    async def open_accounts(self) -> None:
        """Creates an operator's access key for each of the other accounts."""
        for account in OTHER_ACCOUNTS:
            made = await self.operate("CreateAccessKey", account=account, operator=True)
            self.access_keys[account] = AccessKeySecret(made.access_key_id, made.secret_access_key)

    async def join(self, name: NodeId, *, az: str, role: MemberRole) -> SimNode:
        """Joins a new node with a token and starts it. Raises `JoinFailed`, `TooSlowError`, or the errors of
        `operate`."""
        self._tokens_asked += 1
        try:
            issued = await self.operate("IssueJoinToken", az=az, role=role.value)
        finally:
            self._tokens_asked -= 1
        token = parse_join_token(issued.token)
        node = self._machine(name, az=az, role=role)
        self.members_move = True
        self.unfinished[name] = node, token
        await self.join_again(node, token)
        return node

    @property
    def members_soon(self) -> int:
        """The number of members that the region will have if all pending joins succeed."""
        return len(self.rows()) + len(self.unfinished) + self._tokens_asked

    async def join_again(self, node: SimNode, token: JoinToken) -> None:
        """Repeats a join with the same token and starts the node once it is admitted. Raises like `join`."""
        self._tries += 1
        try:
            with trio.fail_after(JOIN_S_MAX):
                await join_region(node.config, token, environment=node.environment(f"joining {self._tries}"))
        except JoinFailed as failure:
            self.checks.note(node, "join", str(failure))
            if FINAL in str(failure) or not self._may_answer(token):
                del self.unfinished[node.name]
                self.asked_to_leave.add(node.name)  # An earlier attempt may have succeeded.
            raise
        del self.unfinished[node.name]
        self.nodes[node.name] = node
        node.start()

    async def admits(self, token: JoinToken, *, az: str, role: MemberRole) -> bool:
        """Whether a new machine can join with this token. Used for tokens that should be rejected; the machine is
        discarded."""
        node = self._machine(self.new_name(), az=az, role=role)
        try:
            with trio.fail_after(JOIN_S_MAX):
                await join_region(node.config, token, environment=node.environment("joining"))
        except JoinFailed:
            return False
        finally:
            node.disk.close()
        return True

    def _may_answer(self, token: JoinToken) -> bool:
        """Whether any node that the token names may still be a member, and may run again.

        The newest state among running nodes may lack members that joined later.
        """
        named = {NodeId(split_address(address)[0]) for address in token.addresses}
        named -= {name for name, node in self.nodes.items() if node.state is NodeState.BROKEN}
        rows = self.rows()
        return not rows or not named.isdisjoint(rows) or not named <= self.removed

    # The nodes' states

    def up(self) -> list[SimNode]:
        return [node for node in self.nodes.values() if node.state is NodeState.UP]

    def serving(self) -> list[SimNode]:
        """The nodes that may serve now."""
        return [node for node in self.up() if node.serves]

    def view(self) -> StateView | None:
        """The newest state that any running, undamaged node has."""
        views = [node.running.member.stores.state.view for node in self.up() if node.running and not node.is_damaged]
        return max(views, key=lambda view: view.applied_index, default=None)

    def rows(self) -> dict[NodeId, MemberRecord]:
        """Returns the rows of the members that aren't removed, from the newest state."""
        view = self.view()
        records = load_members(view) if view is not None else ()
        return {record.node: record for record in records if record.state is not MemberState.REMOVED}

    def version(self) -> int:
        """Returns the region's version from the newest state."""
        view = self.view()
        return region_version(view) if view is not None else FIRST

    def membership(self) -> Membership | None:
        """Returns the membership from the newest state, or None if no node is running."""
        view = self.view()
        return view.membership if view is not None else None

    def new_name(self) -> NodeId:
        """Allocates the name of the next machine."""
        self._machines += 1
        return NodeId(f"{self.site.node_letter}{self._machines - 1}")

    def leader(self) -> SimNode | None:
        """Returns the node with the highest term among those that believe they are the leader."""
        leaders = [
            (running.member.replica.core.term, node)
            for node in self.up()
            if (running := node.running) is not None and running.member.replica.core.is_leader
        ]
        return max(leaders, key=lambda found: found[0], default=(0, None))[1]

    async def ask(self, node: SimNode, operation: str, **members: str) -> Any:
        """Sends an operator's request to this node, once. Raises `KmsError`, `NodeGone`, `TooSlowError`."""
        with trio.fail_after(ANSWER_S_MAX):
            return await _administer(node, operation, members, self._rng.randbytes(REQUEST_ID_BYTES))

    async def operate(self, operation: str, **members: object) -> Any:
        """Sends an operator's request (`cluster/wire/admin/`) to any serving node, with retries, and returns the
        response.

        Raises `KmsError` for a non-retryable error, and `TooSlowError` if no node responded in time.
        """
        request_id = self._rng.randbytes(REQUEST_ID_BYTES)
        with trio.fail_after(OPERATION_S_MAX):
            while True:
                serving = self.serving()
                if serving:
                    with trio.move_on_after(ANSWER_S_MAX):
                        try:
                            return await _administer(self._rng.choice(serving), operation, members, request_id)
                        except NodeGone:
                            pass
                        except KmsError as refusal:
                            if not refusal.retryable:
                                raise
                await trio.sleep(ASK_AGAIN_S)

    async def all_serve(self, shape: RegionShape) -> None:
        """Returns once all members of a region of this shape serve, in their roles."""

        def do_they() -> bool:
            serving = self.serving()
            return len(serving) == shape.voters + shape.learners and all(
                len(running.member.replica.core.committed_membership.voters) == shape.voters
                for node in serving
                if (running := node.running) is not None
            )

        await self.until(do_they)

    async def until(self, condition: Callable[[], bool]) -> None:
        """Returns once the condition holds. It is checked after each step of any node."""
        while not condition():
            self._is_watched = True
            await self._moved.wait()

    async def demolish(self) -> None:
        """Crashes all machines and waits until their tasks and files are gone."""
        for node in self.nodes.values():
            node.crash("the end")
        for hsm in self.hsms.values():
            hsm.crash()
        with trio.CancelScope(shield=True):
            for hsm in self.hsms.values():
                await hsm.is_gone()
                hsm.disk.close()
            for node in (*self.nodes.values(), *(node for node, _ in self.unfinished.values())):
                await node.is_gone()
                node.disk.close()

    def _move(self) -> None:
        if self._is_watched:
            self._is_watched = False
            self._moved.set()
            self._moved = trio.Event()


@asynccontextmanager
async def open_region(
    seed: str, *, trace: Trace, wall_ns: int = 0, site: Site = FIRST_SITE
) -> AsyncIterator[SimRegion]:
    """Opens an empty region, within `run_deterministically`. Its machines are destroyed when the block exits."""
    async with open_regions(seed, [site], trace=trace, wall_ns=wall_ns) as (region,):
        yield region


@asynccontextmanager
async def open_regions(
    seed: str, sites: Sequence[Site], *, trace: Trace, wall_ns: int = 0
) -> AsyncIterator[Sequence[SimRegion]]:
    """Opens empty regions on one network, like `open_region`. Each region's checks see all traffic."""
    wire = Wire()
    checks = {site.node_letter: StateChecks(now_ns=lambda: wire.now_ns, trace=trace) for site in sites}

    def take_line(lane: str, level: str, event: str, rest: Mapping[str, Any]) -> None:
        checks.get(lane[0], checks[sites[0].node_letter]).take_line(lane, level, event, rest)

    def tap(sender: str, receiver: str, content: bytes) -> None:
        for one in checks.values():
            one.secrecy.tap(sender, receiver, content)

    with captured_logs(take_line):
        async with trio.open_nursery() as nursery:
            await nursery.start(wire.run)
            network = SimNetwork(wire, random.Random(f"{seed}/network"))
            network.tap = tap
            regions = [
                SimRegion(
                    seed if site == FIRST_SITE else f"{seed}/{site.region}",
                    site,
                    wire=wire,
                    network=network,
                    nursery=nursery,
                    checks=checks[site.node_letter],
                    wall_ns=wall_ns,
                )
                for site in sites
            ]
            try:
                yield regions
            finally:
                for region in regions:
                    await region.demolish()
                nursery.cancel_scope.cancel()


def _rate(rng: random.Random) -> int:
    """Draws the rate error of a machine's clock. No clock is exact, and some stay at the limit of the drift bound."""
    edge = rng.choice((-DRIFT_PPM_MAX, DRIFT_PPM_MAX))
    return rng.choice((edge, rng.randint(-DRIFT_PPM_MAX, DRIFT_PPM_MAX), rng.randint(-QUARTZ_PPM_MAX, QUARTZ_PPM_MAX)))


def _config(site: Site, name: NodeId, *, az: str, role: MemberRole) -> NodeConfig:
    peer, native = f"{name}:{PEER_PORT}", f"{name}:{NATIVE_PORT}"
    aws = f"127.0.{site.subnet}.{int(name[1:]) + 1}:{AWS_PORT}"
    folder = Path("/sim") / name
    return NodeConfig(
        region=site.region,
        node=name,
        az=az,
        role=role,
        data=folder / "data",
        seal=SealConfig(SealKind.KEY_FILE, path=folder / "seal.key"),
        peer=ListenerConfig(peer, peer, tls=True, connections_max=CONNECTIONS_MAX),
        native=ListenerConfig(native, native, tls=True, connections_max=CONNECTIONS_MAX),
        aws=ListenerConfig(aws, aws, tls=False, connections_max=CONNECTIONS_MAX),
        audit=AuditConfig(objects=TRAIL, deliver_seconds=DELIVER_SECONDS, digest_seconds=DIGEST_SECONDS),
    )


async def _administer(
    node: SimNode, operation: str, members: Mapping[str, object], request_id: bytes
) -> msgspec.Struct:
    """Calls the node's own handler. The caller isn't part of the node's process and outlives it."""
    life, running = node.life, node.running
    if running is None:
        raise NodeGone
    try:
        return await _administer_at(running, operation, members, request_id)
    except KmsError:
        raise
    except Exception:
        if node.life is life:
            raise
        raise NodeGone from None  # Ignore errors from a node that has died.


async def _administer_at(
    running: WatchedNode, operation: str, members: Mapping[str, object], request_id: bytes
) -> msgspec.Struct:
    route = running.request_server.native.dispatch.native_routes[operation]
    credential = running.request_server.context.credential(ACCESS_KEY.access_key_id)
    if credential is None:
        raise InvariantBroken(f"the region's operator can't ask for {operation}")
    request = request_type(route.operation)(**members)
    caller = credential.caller("operator")
    asked = running.member.consensus.running_time
    call = OperatorCall(request, caller, request_id, hash_parameters(operation, request), asked)
    response: msgspec.Struct = await route.handler(call)
    return response
