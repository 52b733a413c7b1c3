"""A region of two voters whose disks are recorded. Every acknowledged write and every vote must be on both disks."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from keycluster import KeyClient
from keycluster.cli.common.bootstrap import init_region
from keycluster.cluster.schema.keys.records import load_key
from keycluster.cluster.types import AccountId, KeyId
from keycluster.cluster.versions import OLDEST_SERVED
from keycluster.node.common.system.environment import real_environment
from keycluster.node.kms.config import load_config
from keycluster.node.kms.upkeep.data_directory import Stores
from keycluster.node.kms.upkeep.membership.join_token import parse_join_token
from keycluster.node.kms.upkeep.membership.joining import join_region
from tests.support.region.node_disk import NodeDisk
from tests.support.region.power_cuts.recording import Recording
from tests.support.region.upgrade_region import Release, UpgradeRegion


@dataclass(slots=True)
class Promised:
    """Everything that the region has acknowledged. It binds each voter, including for writes before it joined."""

    keys: list[str] = field(default_factory=list)
    last_index: int = 0
    term: int = 0
    vote: str | None = None

    def assert_kept(self, stores: Stores) -> None:
        """Asserts that nothing promised is lost. `stores` must have applied their log."""
        lost = [key for key in self.keys if load_key(stores.state.view, KeyId(key)) is None]
        assert not lost, f"{len(lost)} of {len(self.keys)} keys are gone"
        assert stores.log.last_index >= self.last_index
        found = stores.log.hard_state
        assert found.term > self.term or (found.term, found.vote) == (self.term, self.vote), f"{found}, not {self}"


class RecordedRegion(UpgradeRegion):
    """A recorded region that starts with one node, `a1`."""

    node_script = Path(__file__).parent / "small_node.py"

    def __init__(self, folder: Path, *, records: Path) -> None:
        super().__init__(folder)
        self.recordings: dict[str, Recording] = {}
        self._records = records
        self._promised = Promised()
        self.configure("a1")
        # Only the founding is held, so that the run records a rise.
        config = replace(load_config(folder / "a1" / "node.toml"), hold_version=OLDEST_SERVED)
        init_region(config, account=AccountId("123456789012"), endpoints=self.endpoints, environment=real_environment())

    def disk(self, name: str) -> NodeDisk:
        return NodeDisk.of(self.folder / name)

    def environment(self, name: str) -> Mapping[str, str]:
        """Returns the environment that records the node's data directory from its current state."""
        self.recordings[name] = Recording(self.disk(name).data, record=self._records / name)
        return self.recordings[name].environment

    async def grow(self, client: KeyClient, name: str) -> None:
        """Returns once the new node votes."""
        self.configure(name)
        config = load_config(self.folder / name / "node.toml")
        issued = await client.issue_join_token(az=config.az, role=config.role)
        await join_region(config, parse_join_token(issued.token), environment=real_environment())
        self.start(name, Release.TODAYS)
        await self.until_serves(name)

    async def create_keys(self, client: KeyClient, count: int) -> None:
        """Creates keys. Each response promises the key and every log entry up to it."""
        for _ in range(count):
            created = await client.create_key()
            self._promised.keys.append(created.key_metadata.key_id)
            self._promised.last_index = (await client.node_status()).applied_index
            self._promise()

    async def elect(self, name: str) -> None:
        """Makes the node the leader, and promises both votes for it."""
        self._promised.term, self._promised.vote = await self.lead(name), name
        self._promise()

    def _promise(self) -> None:
        for recording in self.recordings.values():
            recording.promise(asdict(self._promised))
