"""Asks every node of a region for its status, for `keycluster status` and `keycluster doctor`.

The nodes in the endpoints file report the membership, and members that are missing from the file are asked too.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

import anyio

from keycluster import Endpoints, NodeAddress, errors
from keycluster.cli.common.connection import client_for, refused
from keycluster.cli.common.output import CommandFailed
from keycluster.client.endpoints import split_address
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.admin import MemberStatus, NodeStatusResponse
from keycluster.health.region import RegionHealth, assess

STATUS_S_MAX: Final = 3.0
POLL_S: Final = 0.25
POLL_S_MAX: Final = 2.0


@dataclass(frozen=True, slots=True)
class NodeReport:
    """A node's status, or why it gave none."""

    status: NodeStatusResponse | None
    trouble: str = ""
    refuses: bool = False
    """Whether the node rejected the access key, or the provider of credentials has failed."""
    responds: bool = False
    address: NodeAddress | None = None
    """The address at which the node gave its status."""


@dataclass(slots=True)
class RegionReports:
    """The status reports from one region's nodes."""

    region: Endpoints
    answers: dict[str, NodeReport] = field(default_factory=dict)

    @property
    def health(self) -> RegionHealth:
        return assess(
            {address.node: address.az for address in self.region.nodes},
            [answer.status for answer in self.answers.values() if answer.status is not None],
            {name: answer.trouble for name, answer in self.answers.items()},
        )

    @property
    def members(self) -> Mapping[str, MemberStatus]:
        newest = self.health.newest
        return {} if newest is None else {member.node_id: member for member in newest.members}

    @property
    def is_refused(self) -> bool:
        return bool(self.answers) and all(answer.refuses for answer in self.answers.values())

    async def collect(self, seconds_max: float) -> None:
        """Asks the nodes in the endpoints file, then members that are missing from it or have moved."""
        await self._ask(self.region.nodes, seconds_max)
        known = {address.node: (address.host, address.port) for address in self.region.nodes}
        others = [
            address
            for address in map(_address_of, self.members.values())
            if known.get(address.node) != (address.host, address.port)
            and (address.node not in self.answers or self.answers[address.node].status is None)
        ]
        await self._ask(others, seconds_max)

    async def self_test(self, seconds_max: float) -> None:
        """Has the nodes that responded test themselves, and waits up to `seconds_max` for their results."""
        deadline, pause_s = anyio.current_time() + seconds_max, POLL_S
        await self._ask(self._addresses(only_testing=False), min(seconds_max, STATUS_S_MAX), self_test=True)
        while (testing := self._addresses(only_testing=True)) and anyio.current_time() + pause_s < deadline:
            await anyio.sleep(pause_s)
            await self._ask(testing, STATUS_S_MAX)
            pause_s = min(2 * pause_s, POLL_S_MAX)
        # Statuses from different moments would show a lag, or two leaders.
        await self._ask(self._addresses(only_testing=False), STATUS_S_MAX)

    def _addresses(self, *, only_testing: bool) -> list[NodeAddress]:
        return [
            answer.address
            for answer in self.answers.values()
            if answer.address is not None and answer.status is not None and answer.status.condition is not None
            if answer.status.condition.is_testing or not only_testing
        ]

    async def _ask(
        self, addresses: Iterable[NodeAddress], seconds_max: float, *, self_test: bool | None = None
    ) -> None:
        async def ask(address: NodeAddress) -> None:
            try:
                async with client_for(replace(self.region, nodes=(address,)), seconds_max) as client:
                    answer = NodeReport(await client.node_status(self_test=self_test), responds=True, address=address)
            except errors.KmsError as refusal:
                answer = NodeReport(
                    None, f"{refusal.code}: {refused(refusal).message}", refuses=not refusal.retryable, responds=True
                )
            except errors.CredentialsUnavailable as error:
                answer = NodeReport(None, str(error), refuses=True)
            except (errors.KeyClientError, CommandFailed) as error:
                answer = NodeReport(None, str(error))
            self.answers[address.node] = answer

        async with anyio.create_task_group() as group:
            for address in addresses:
                group.start_soon(ask, address)


def _address_of(member: MemberStatus) -> NodeAddress:
    return NodeAddress(NodeId(member.node_id), member.az, *split_address(member.native_address))
