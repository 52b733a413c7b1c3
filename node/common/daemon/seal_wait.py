"""Unseals a starting KMS or HSM node, and retries while its seals are unavailable.

This runs before the node's event loop, in the main thread, so that a signal interrupts it anywhere.

A seal is retried only if its fault may be temporary: a program that fails, hangs or prints nothing; a PKCS #11 token
that is missing, locked or lacks its key; a KMS that is unreachable, denies access, or has disabled or deleted the key.
A missing program, module or file is final, and so is a wrong secret. Commands other than a node's start never retry.
"""

import os
import select
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

import structlog

from keycluster.cluster.backoff import Backoff
from keycluster.cluster.command_failure import printable
from keycluster.cluster.environment import Disk
from keycluster.node.common.daemon import service_manager
from keycluster.node.common.seals.sealing import Seal, SealError, SealUnavailable
from keycluster.node.common.seals.slots import Unsealer
from keycluster.node.common.seals.source import (
    HasSeal,
    ask_passphrase,
    open_seal,
    owner_of,
    passphrase_from,
    seal_warning,
    unenrolled,
    uses_slots,
)
from keycluster.node.common.settings.seals import SealConfig, SealKind

RETRY_FIRST_S: Final = 1.0
RETRY_LONGEST_S: Final = 15.0
LOG_EVERY_S: Final = 60.0
"""The interval at which an unchanged reason is logged again."""

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Unsealed:
    seal: Seal
    warning: str | None
    """Problems with the node's seals, for `keycluster status`."""


def wait_for_seal(config: HasSeal, disk: Disk, *, report: Callable[[str], None] = lambda _: None) -> Unsealed:
    """Blocks until a seal opens the node. `report` gets the reason after each round of failed attempts.

    Raises `SealError` if no seal can succeed later, and `SystemExit(0)` at SIGTERM or SIGINT.
    """
    if not uses_slots(config, disk):
        if config.seal.kind is SealKind.PASSPHRASE:
            report("sealed: it waits for its passphrase")
        return Unsealed(open_seal(config, disk=disk), seal_warning(config))
    log.info("node tries its seals", seals=[seal.name for seal in config.seal.each])
    passphrase = _PassphraseInput(config.seal)
    unsealer = Unsealer(config.seal, owner_of(config, disk), passphrase=passphrase.read)
    try:
        with _exit_at_signal():
            used, seal = _retry(config.seal, unsealer, passphrase, report)
    finally:
        passphrase.close()
    log.info("node is unsealed", seal=used.name)
    service_manager.report_status("unsealed, and starting")
    automatic = {seal.name for seal in config.seal.each if seal.kind is not SealKind.PASSPHRASE}
    problems = [f"at startup, {error}" for name, error in unsealer.failures.items() if name in automatic]
    problems += unenrolled(config, disk)
    for problem in problems:
        log.warning("a seal needs attention", reason=printable(problem))
    return Unsealed(seal, "; ".join(filter(None, (*problems, seal_warning(config)))) or None)


def _retry(
    seals: SealConfig, unsealer: Unsealer, passphrase: _PassphraseInput, report: Callable[[str], None]
) -> tuple[SealConfig, Seal]:
    backoff = Backoff(first_s=RETRY_FIRST_S, longest_s=RETRY_LONGEST_S)
    logged, logged_at = "", 0.0
    while True:
        for seal in seals.each:
            if _is_worth_trying(seal, unsealer.failures.get(seal.name)) and (opened := unsealer.attempt(seal)):
                return seal, opened
        error = unsealer.error()
        if not isinstance(error, SealUnavailable) and passphrase.seal is None:
            raise error
        hint = "" if passphrase.seal is None else "the passphrase opens it too"
        reason = printable("; ".join(filter(None, (str(error), hint))))
        if reason != logged or time.monotonic() - logged_at >= LOG_EVERY_S:
            log.warning("node is sealed, and keeps trying", reason=reason)
            logged, logged_at = reason, time.monotonic()
        service_manager.report_status(f"sealed: {reason}")
        report(f"sealed: {reason}")
        if (by_passphrase := passphrase.wait(backoff.take())) and (opened := unsealer.attempt(by_passphrase)):
            return by_passphrase, opened


def _is_worth_trying(seal: SealConfig, failure: SealError | None) -> bool:
    if seal.kind is SealKind.PASSPHRASE:
        return False
    # A key file costs nothing to read, and an operator may plug in its device while the node waits for another seal.
    return failure is None or isinstance(failure, SealUnavailable) or seal.kind is SealKind.KEY_FILE


class _PassphraseInput:
    """Waits for a spare passphrase without keeping the node from retrying its other seals."""

    def __init__(self, seals: SealConfig) -> None:
        self.seal = next((seal for seal in seals.each if seal.kind is SealKind.PASSPHRASE), None)
        """The passphrase's settings, or None once no passphrase can arrive."""
        self._pipe: int | None = None

    def wait(self, seconds: float) -> SealConfig | None:
        """Waits up to `seconds`. Returns the passphrase's seal as soon as `read` should be called."""
        seal = self.seal
        if seal is None:
            time.sleep(seconds)
            return None
        try:
            descriptor = self._descriptor(seal)
            if os.isatty(descriptor):
                return seal
            poll = select.poll()
            poll.register(descriptor, select.POLLIN)
            return seal if poll.poll(seconds * 1_000) else None
        except OSError, SealError:
            return seal  # `read` raises the error.

    def read(self, seal: SealConfig) -> bytes:
        """Reads one passphrase. Raises `SealError`."""
        self.seal = None
        try:
            descriptor = self._descriptor(seal)
        except OSError as error:
            raise SealError(f"{seal.path}: no passphrase: {error.strerror}") from None
        if self._pipe is not None or os.isatty(descriptor):
            self.seal = seal  # More may follow, even after an empty line.
        try:
            if seal.path is None and seal.descriptor is None:
                passphrase = ask_passphrase("Passphrase, or Enter to try the other seals again: ")
            else:
                os.set_blocking(descriptor, True)
                passphrase = passphrase_from(descriptor)
        finally:
            self.close()  # A pipe whose writer has closed it stays readable until it is reopened.
        return passphrase

    def close(self) -> None:
        if self._pipe is not None:
            os.close(self._pipe)
            self._pipe = None

    def _descriptor(self, seal: SealConfig) -> int:
        if seal.path is None:
            if seal.descriptor is None and sys.stdin is None:
                raise SealError("no passphrase: standard input is closed")
            return seal.descriptor or 0
        if self._pipe is None:
            if not seal.path.is_fifo():
                raise SealError(f"{seal.path}: a passphrase must come from a named pipe")
            self._pipe = os.open(seal.path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        return self._pipe


@contextmanager
def _exit_at_signal() -> Iterator[None]:
    """Turns SIGTERM and SIGINT into an exception, so that a seal's program is killed as the stack unwinds."""

    def stop(*_: object) -> None:
        raise SystemExit(0)

    previous = {number: signal.signal(number, stop) for number in (signal.SIGTERM, signal.SIGINT)}
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
