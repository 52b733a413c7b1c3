"""Tests a running node's seals, so that a dead one is noticed while the node can still be given another.

A test does what a start would do: it reads the seals from the configuration file, and opens the sealed file with each.
"""

import os
import threading
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Final

import structlog
import trio

from keycluster.cluster.environment import Disk
from keycluster.cluster.wire.admin import SealStatus
from keycluster.host.files import read_file
from keycluster.node.common.seals.change import seals_in
from keycluster.node.common.seals.programs import KILLED_WITHIN_S
from keycluster.node.common.seals.sealing import SEALED_NAME, SealError, read_sealed
from keycluster.node.common.seals.slots import Unsealer, enrolment_problems, slots_of
from keycluster.node.common.seals.source import HasSeal, exposure, owner_of
from keycluster.node.common.seals.volatile import is_volatile, volatile_file
from keycluster.node.common.settings.seals import CREDENTIALS_VARIABLE, SealConfig, SealKind, reads_credential
from keycluster.node.common.settings.toml_file import CONFIG_BYTES_MAX, ConfigError, read_toml

TEST_EVERY_S: Final = 600.0
RETEST_EVERY_S: Final = 60.0
"""The interval while a seal fails, so that a brief fault clears before its alert fires."""

log = structlog.get_logger(__name__)


class SealState(StrEnum):
    OK = "ok"
    FAILED = "failed"
    UNTESTED = "untested"


@dataclass(frozen=True, slots=True)
class SealHealth:
    """The result of the last test of all seals."""

    seals: tuple[SealStatus, ...] = ()
    problems: tuple[str, ...] = ()
    """Exposed files, and differences between the configured and the enrolled seals."""

    @property
    def is_locked_out(self) -> bool:
        """Whether every seal fails, so that the node couldn't restart."""
        return {seal.state for seal in self.seals} == {SealState.FAILED}

    def counts(self) -> dict[str, float]:
        return {state.value: sum(seal.state == state for seal in self.seals) for state in SealState}

    def failures(self) -> list[str]:
        return [f"seal {seal.name} fails: {seal.reason}" for seal in self.seals if seal.state == SealState.FAILED]

    def warning(self) -> str | None:
        advice = "this node couldn't restart: keep it running, and repair a seal or run `keycluster seal change`"
        return "; ".join([*([advice] if self.is_locked_out else []), *self.failures(), *self.problems]) or None


class SealMonitor:
    """The actor that tests the seals of a node or an HSM node."""

    def __init__(
        self,
        config: HasSeal,
        config_file: Path,
        disk: Disk,
        *,
        find_key_files: Callable[[SealConfig, Path], tuple[str, ...]] | None = None,
    ) -> None:
        """Blocking. After each test, `key_files` gets the result of `find_key_files(seals, data directory)`."""
        self.key_files: tuple[str, ...] = ()
        self._find_key_files = find_key_files
        self.config_file = config_file.absolute()
        self.owner = owner_of(config, disk)
        self.lock = trio.Lock()
        """Held during a round of tests and during a change of seals."""
        self._seals = config.seal
        pending = (_status(seal, SealState.UNTESTED, "its first test is running") for seal in config.seal.each)
        self.health = SealHealth(tuple(pending), self._problems())
        self._threads: dict[str, trio.CapacityLimiter] = defaultdict(lambda: trio.CapacityLimiter(1))
        """One thread for each seal, so that a hung device neither piles up threads nor fails the other seals."""
        self._config_thread, self._stat_thread = trio.CapacityLimiter(1), trio.CapacityLimiter(1)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        due = trio.current_time()
        while True:
            if trio.current_time() >= due or self.health.failures():
                due = trio.current_time() + TEST_EVERY_S
                await self.refresh()
            await trio.sleep(RETEST_EVERY_S)

    def warning(self) -> str | None:
        return self.health.warning()

    async def refresh(self) -> None:
        """Tests the configured seals, and updates `health`."""
        async with self.lock:
            try:
                self._seals = await self.configured()
            except SealError as error:
                results = tuple(_status(seal, SealState.FAILED, str(error)) for seal in self._seals.each)
            else:
                results = await self.test(self._seals, SEALED_NAME)
            await self.publish(self._seals, results)

    async def publish(self, seals: SealConfig, results: Sequence[SealStatus]) -> None:
        """Makes these results the node's `health`, and logs each seal that began or ceased to fail."""
        failed = {seal.name for seal in self.health.seals if seal.state == SealState.FAILED}
        for seal in results:
            if seal.state == SealState.FAILED and seal.name not in failed:
                log.warning("a seal fails", seal=seal.name, reason=seal.reason)
            elif seal.state != SealState.FAILED and seal.name in failed:
                log.info("a seal no longer fails", seal=seal.name)
        self._seals, self.health = seals, SealHealth(tuple(results), self.health.problems)
        with trio.move_on_after(seals.timeout_seconds):  # A key file's device may hang.
            problems = await trio.to_thread.run_sync(self._problems, abandon_on_cancel=True, limiter=self._stat_thread)
            self.health = SealHealth(tuple(results), problems)
            if self._find_key_files is not None:
                with suppress(OSError):
                    self.key_files = await trio.to_thread.run_sync(
                        self._find_key_files, seals, self.owner.data, abandon_on_cancel=True, limiter=self._stat_thread
                    )

    async def configured(self) -> SealConfig:
        """Returns the seals that the next start would use. Raises `SealError`."""

        def read() -> SealConfig:
            try:
                if self.config_file.is_fifo():  # It could be read only once.
                    return self._seals
                return self.parse(read_file(self.config_file, CONFIG_BYTES_MAX))
            except OSError as error:
                raise SealError(f"{self.config_file}: {error.strerror}") from None

        with trio.move_on_after(self._seals.timeout_seconds):
            return await trio.to_thread.run_sync(read, abandon_on_cancel=True, limiter=self._config_thread)
        raise SealError(f"{self.config_file} couldn't be read within {self._seals.timeout_seconds} s")

    def parse(self, content: bytes) -> SealConfig:
        """Returns the seals in a configuration file's content. Blocking. Raises `SealError`."""
        try:
            return seals_in(read_toml(content), folder=self.config_file.parent, data=self.owner.data)
        except ConfigError as error:
            raise SealError(f"{self.config_file}: {error}") from None

    async def test(self, seals: SealConfig, name: str) -> tuple[SealStatus, ...]:
        """Tries each seal on the sealed file `name`. They take turns, so that only one helper process needs memory."""
        return tuple([await self._test_in_thread(seals, seal, name) for seal in seals.each])

    async def _test_in_thread(self, seals: SealConfig, seal: SealConfig, name: str) -> SealStatus:
        busy = threading.Lock()

        def test() -> SealStatus:
            with busy:
                trio.from_thread.check_cancelled()
                return self._test(seals, seal, name)

        try:
            with trio.move_on_after(seal.timeout_seconds + KILLED_WITHIN_S):
                return await trio.to_thread.run_sync(test, abandon_on_cancel=True, limiter=self._threads[seal.name])
        finally:
            if busy.locked():  # The cancelled thread kills its program, which must not outlive the node.
                with trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(lambda: busy.acquire(timeout=KILLED_WITHIN_S))
        return _status(seal, SealState.FAILED, f"no result within {seal.timeout_seconds} s")

    def _test(self, seals: SealConfig, seal: SealConfig, name: str) -> SealStatus:
        unsealer = Unsealer(seals, self.owner, passphrase=lambda _: b"")
        try:
            unsealer.slot(seal, read_sealed(self.owner.data, self.owner.disk, name), name)
            if seal.kind is not SealKind.PASSPHRASE:
                unsealer.test(seal, name)
            elif seal.path is not None and not seal.path.is_fifo():
                return _status(seal, SealState.FAILED, f"{seal.path} is not a named pipe: run `mkfifo -m 600`")
        except (SealError, OSError) as error:
            reason = str(error).removeprefix(f"seal {seal.name}: ")
            if reads_credential(seal):
                reason += " (the service must have loaded the credential at its start)"
            return _status(seal, SealState.FAILED, reason)
        doubt = _doubt(seal, self.owner.data)
        return _status(seal, SealState.UNTESTED if doubt else SealState.OK, doubt)

    def _problems(self) -> tuple[str, ...]:
        seals = self._seals
        problems = [exposure(seal, is_only=seals.is_simple) for seal in seals.each]
        with suppress(SealError, OSError):  # Then every seal has failed with this error.
            slots = slots_of(read_sealed(self.owner.data, self.owner.disk))
            volatile = volatile_file(seals, self.config_file, self.owner.data)
            problems += enrolment_problems(seals, slots, self.owner, volatile=volatile)
        return tuple(filter(None, problems))


def _doubt(seal: SealConfig, data: Path) -> str | None:
    """Returns why a running node can't tell whether this seal will work at its next start, or None if it can."""
    if seal.kind is SealKind.PASSPHRASE:
        return "a passphrase needs a person"
    if reads_credential(seal):
        return "its credential is loaded only at start"
    if seal.kind is SealKind.COMMAND and CREDENTIALS_VARIABLE in os.environ:
        return "it works, but may use a credential that is loaded only at start"
    for path in filter(None, (seal.path, seal.pin_file, seal.endpoints)):
        if is_volatile(path, data=data) or (path.is_relative_to("/run") and not path.is_relative_to("/run/media")):
            return f"it works, but {path} must be provided again at start"
    return None


def _status(seal: SealConfig, state: SealState, reason: str | None) -> SealStatus:
    return SealStatus(name=seal.name, kind=seal.kind.value, state=state.value, reason=reason)
