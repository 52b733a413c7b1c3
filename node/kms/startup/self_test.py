"""Tests what a running node would otherwise notice only at its next start, or minutes from now.

The start-up checks run at the start and then regularly, on the files' current content. `keycluster doctor` also has the
installed program, the seals, the archive and the delivery of audit records tested, so that it doesn't report the last
scheduled attempt. Only it has the peers dialled.

No list of checks foresees every edit. So only the settings with which the node has started count as proven, and any
others are reported as not checked.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import structlog
import trio

from keycluster.cluster.environment import Bucket
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.admin import NodeInspection, PeerDial
from keycluster.node.common.settings.seals import SealConfig
from keycluster.node.common.settings.toml_file import ConfigError
from keycluster.node.common.system.installation import installed_release
from keycluster.node.common.system.mounts import require_mount
from keycluster.node.common.system.placement import is_on_machine, key_files_on_data_disk
from keycluster.node.common.system.variables import RELOADED, NodeVariables, loses_address
from keycluster.node.kms.config import NODE_TABLES, NodeConfig, config_table, load_config
from keycluster.node.kms.startup import systemd
from keycluster.node.kms.startup.checks import check_startup
from keycluster.node.kms.startup.clear_shares import remaining_shares
from keycluster.node.kms.startup.findings import Finding, NextStart, risk, skipped
from keycluster.node.kms.startup.program import try_program
from keycluster.node.kms.startup.service import boot_paths, launcher_of

INSPECT_EVERY_S: Final = 30.0
INSPECT_S_MAX: Final = 10.0
PROGRAM_EVERY_S: Final = 3_600.0
TESTS_S_MAX: Final = 600.0
PAUSE_S: Final = 1.0
"""The pause after a requested test. Even a read-only operator key can request one."""

log = structlog.get_logger(__name__)


class SelfTest:
    """The actor that inspects the node, and runs the given tests on request."""

    def __init__(
        self,
        inspector: Inspector,
        tests: Sequence[Callable[[], Awaitable[object]]],
        dial_peers: Callable[[], Awaitable[Mapping[NodeId, str | None]]],
    ) -> None:
        """Each of `tests` leaves its result in the node's status."""
        self.inspection: NodeInspection | None = None
        """None before the first inspection, and while a file system hangs."""
        self.peer_dials: tuple[PeerDial, ...] | None = None
        self._dial_peers = dial_peers
        self._program_finding: Finding | None = None
        self._inspector = inspector
        self._tests = tests
        self._requested = trio.Event()
        self._is_running = False
        self._thread = trio.CapacityLimiter(1)

    @property
    def is_testing(self) -> bool:
        """Whether a requested test hasn't finished. Afterwards all results are newer than the request."""
        return self._is_running or self._requested.is_set()

    def request(self) -> None:
        self._requested.set()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        program_due = trio.current_time() + PROGRAM_EVERY_S
        while True:
            if trio.current_time() >= program_due:
                program_due = trio.current_time() + PROGRAM_EVERY_S
                await self._try_program()
            await self._inspect()
            with trio.move_on_after(INSPECT_EVERY_S):
                await self._requested.wait()
            while self._requested.is_set():
                await self._test()
                await trio.sleep(PAUSE_S)

    async def _test(self) -> None:
        self._requested, self._is_running = trio.Event(), True
        try:
            with trio.move_on_after(TESTS_S_MAX):
                await self._inspector.variables.refresh()
                async with trio.open_nursery() as nursery:
                    for test in (self._test_start, self._test_peers, *self._tests):
                        nursery.start_soon(test)
        finally:
            self._is_running = False

    async def _test_start(self) -> None:
        await self._try_program()
        await self._inspect()

    async def _try_program(self) -> None:
        inspector = self._inspector
        self._program_finding = await try_program(has_bucket=inspector.has_bucket, launcher=inspector.launcher)

    async def _test_peers(self) -> None:
        failures = await self._dial_peers()
        self.peer_dials = tuple(PeerDial(node_id=node, failure=failure) for node, failure in failures.items())

    async def _inspect(self) -> None:
        inspection = None
        with trio.move_on_after(INSPECT_S_MAX):
            inspection = await trio.to_thread.run_sync(
                self._inspector.inspect, self._program_finding, abandon_on_cancel=True, limiter=self._thread
            )
        known = self.inspection and self.inspection.config_error
        if inspection is not None and inspection.config_error not in (None, known):
            log.warning("a start-up check fails", reason=inspection.config_error)
        self.inspection = inspection


class Inspector:
    """Runs the start-up checks for a running node, and finds out where its files are. All methods block."""

    def __init__(self, config: NodeConfig, config_file: Path, variables: NodeVariables) -> None:
        self.variables = variables
        self._running = config
        self._start = NextStart(
            config=config,
            config_file=config_file.absolute(),
            variables=variables.at_start,
            environment_file=variables.file,
            service=systemd.own_service(),
            running=config,
        )
        self.has_bucket = config.has_bucket
        self.launcher = launcher_of(self._start.service)
        """Read once, because a later edit of the unit is reported as not checked."""
        self._proven = self._settings(config, variables.at_start)

    def inspect(self, program_finding: Finding | None = None) -> NodeInspection | None:
        """Returns None if a path can't be examined."""
        running = self._running
        trail, archive = running.audit.objects or running.data, running.stores.get("archive")
        try:
            seals, findings = self._check()
            findings += filter(None, [program_finding])
            return NodeInspection(
                config_error="; ".join(one.text for one in findings if one.is_error or one.is_risk) or None,
                start_unchecked=tuple(one.text for one in findings if one.is_skipped),
                start_advice=tuple(one.text for one in findings if one.kind == "warning" and not one.is_risk),
                installed_release=installed_release(),
                key_files_on_data_disk=key_files_on_data_disk(seals, running.data),
                trail_on_machine=self._is_on_machine(trail),
                archive_on_machine=self._is_on_machine(archive),
                clear_shares=remaining_shares(self._start.config_file),
            )
        except OSError:
            return None

    def _is_on_machine(self, place: Path | Bucket | None) -> bool:
        if not isinstance(place, Path):
            return False
        try:
            require_mount(self._start.config_file, place)
        except OSError:  # The store is unreachable, which the node reports itself.
            return False
        return is_on_machine(place)

    def _check(self) -> tuple[SealConfig, list[Finding]]:
        """Returns the seals of the next start, and the findings."""
        running, file = self._running, self._start.config_file
        try:
            config = running if file.is_fifo() else load_config(file)  # A pipe could be read only once.
        except ConfigError as error:
            return running.seal, [Finding(str(error))]
        except OSError as error:
            return running.seal, [Finding(f"{file}: {error.strerror}")]
        for name in ("region", "node"):
            if getattr(config, name) != (own := getattr(running, name)):
                return running.seal, [Finding(f"{file}: `{name}` was edited, but the data directory belongs to {own}")]
        variables, _ = self.variables.read()
        findings = check_startup(replace(self._start, config=config, variables=variables))
        if config.has_bucket and loses_address(self.variables(), variables):
            findings.append(
                risk(f"{self.variables.file} has lost AWS_ENDPOINT_URL_S3, so a restarted node would use AWS")
            )
        if not any(finding.is_error or finding.is_risk for finding in findings):
            findings += (
                skipped(f"whether the node starts with {name}, which was edited after its start")
                for name, value in self._settings(config, variables).items()
                if value != self._proven.get(name)
            )
        return config.seal, findings

    def _settings(self, config: NodeConfig, variables: Mapping[str, str]) -> dict[str, object]:
        """Returns the settings that take effect only at a start, by a name for the operator."""
        start, tables = self._start, config_table(config)
        # The seals and `data` have exact checks, and a running node has filled in the defaults of `serve`.
        names = sorted({*tables, *NODE_TABLES, "hold_version"} - {"seal", "data", "serve"})
        settings: dict[str, object] = {f"`{name}` in {start.config_file}": tables.get(name) for name in names}
        settings[str(start.environment_file)] = {name: variables[name] for name in variables.keys() - RELOADED}
        if start.service is not None:
            with suppress(OSError):  # `check_service` reports an unreadable unit.
                places = {place for path in boot_paths(start) for place in (path, *path.parents)}
                entries = systemd.fstab_entries()
                settings[str(systemd.FSTAB)] = {place: entries.get(place) for place in places}
                settings[start.service] = systemd.unit_settings(start.service)
        return settings
