"""Runs the commands of an HSM cluster's officer, after unlocking the tenant directory."""

import argparse
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
import trio

from keycluster.cli.common.approval_files import collect_approvals
from keycluster.cli.common.completeness import require_complete
from keycluster.cli.common.output import CommandFailed, Output, failing_on, printable, reason
from keycluster.cli.common.secret_input import read_secret_variants
from keycluster.cluster.crypto.approvals import ApprovalFailed
from keycluster.cluster.environment import Disk, Environment, FolderInUse
from keycluster.cluster.store.errors import StoreError
from keycluster.cluster.types import SECOND, NodeId
from keycluster.cluster.wire.hsm import HsmRefusal, HsmRequest
from keycluster.node.common.hsm_protocol.link_client import LinkLost
from keycluster.node.common.seals.sealing import SealError, new_passphrase_seal
from keycluster.node.common.settings.toml_file import ConfigError
from keycluster.node.common.system.environment import real_environment
from keycluster.node.hsm.tenant import (
    OFFICER_NAME,
    KnownCluster,
    Tenant,
    TenantMissing,
    copy_client_certificates,
    open_tenant,
    read_known,
    update_tenant,
    write_known,
    write_tenant,
)
from keycluster.node.hsm.token.interface import TokenError
from keycluster.officer import Officer, OfficerFailed, Outcome
from keycluster.officer.journal import JOURNAL_NAME, Event, JournalEntry, append_entry, copy_journal, entry_for
from keycluster.officer.link import OfficerHooks
from keycluster.officer.rotation import settle_proposal

LOCK_NAME: Final = "officer.lock"
LOCK_S_MAX: Final = 30.0
LOCK_POLL_S: Final = 0.01
EXPECTED: Final = (
    OfficerFailed,
    ApprovalFailed,
    TenantMissing,
    SealError,
    StoreError,
    TokenError,
    LinkLost,
    ConfigError,
)
PASSPHRASE_QUESTION: Final = "Passphrase of the tenant directory"  # noqa: S105
NOT_REACHED: Final = 1
"""The exit status if an HSM node hasn't acknowledged an update, or isn't serving."""
NOT_DURABLE_TEXT: Final = (
    "NOT DURABLE: this is undone if the members that have it are lost. Run it again when the others can be reached, or "
    "after removing those that are lost"
)
REGIONS_TEXT: Final = (
    "regions with a connected store learn of this within seconds. If a store is disconnected or FAILED, run "
    "`keycluster hsm register` again"
)

EARLIER_ATTEMPT_TEXT: Final = (
    "an EARLIER attempt has begun the rotation: keep its shares, because those of the last attempt open no backup"
)


def unlock_tenant(folder: Path, passphrases: Sequence[str], *, disk: Disk) -> Tenant:
    """Opens the tenant's directory with the first passphrase that fits. Raises `TenantMissing`."""
    for passphrase in passphrases[:-1]:
        with suppress(TenantMissing):
            return open_tenant(folder, passphrase.encode(), disk=disk)
    return open_tenant(folder, passphrases[-1].encode(), disk=disk)


def warn(text: str) -> None:
    print(f"warning: {printable(text)}", file=sys.stderr)


def missing_members(missing: Mapping[NodeId, str]) -> tuple[str, ...]:
    """Returns an omission for each member that didn't respond. It may have updates that no other has."""
    return tuple(f"{node} is missing from this result: {why}" for node, why in missing.items())


class Details(NamedTuple):
    """A dry run's description of its target."""

    text: str
    omissions: tuple[str, ...] = ()


def require_all_members(missing: Mapping[NodeId, str]) -> None:
    """Raises Incomplete unless all members responded."""
    require_complete(missing_members(missing))


def unless_at(missing: Mapping[NodeId, str]) -> str:
    """Returns a suffix for a "not found" error, listing the HSM nodes that didn't respond and may have the item."""
    return f", unless at {', '.join(missing)}, which didn't respond" if missing else ""


def report_change(output: Output, value: Mapping[str, Any], lines: Sequence[str], missing: Sequence[NodeId]) -> int:
    """Prints the result of an update that must reach all members. Returns the exit status."""
    if missing:
        lines = [*lines, f"not yet at {', '.join(missing)}: they catch up once they reach another member"]
    output.result({**value, "Missing": list(missing)}, lines=[printable(line) for line in lines])
    return NOT_REACHED if missing else 0


def report_outcome(output: Output, value: Mapping[str, Any], lines: Sequence[str], outcome: Outcome) -> int:
    """Prints the result of `Officer.update`. Returns the exit status."""
    if outcome.refusals:
        value = {**value, "Refusals": dict(outcome.refusals)}
        lines = [*lines, *(f"REFUSED by {node}: {why}" for node, why in outcome.refusals.items())]
    if not outcome.is_durable:
        lines = [*lines, NOT_DURABLE_TEXT]
    return report_change(output, {**value, "Durable": outcome.is_durable}, lines, outcome.missing)


@contextmanager
def _locked(folder: Path, disk: Disk) -> Iterator[None]:
    """Keeps other commands from writing to the tenant directory. Blocking. Raises `OSError`."""
    until = time.monotonic() + LOCK_S_MAX
    while True:
        try:
            unlock = disk.lock(folder / LOCK_NAME)
            break
        except FolderInUse as error:
            if time.monotonic() >= until:
                raise TimeoutError(str(error)) from None
            time.sleep(LOCK_POLL_S)
    try:
        yield
    finally:
        unlock()


def _journal_length(tenant: Path, disk: Disk) -> int:
    return len((disk.read(tenant / JOURNAL_NAME) or b"").splitlines())


def note_in_journal(tenant: Path, entry: JournalEntry, environment: Environment, *, since: int | None = None) -> None:
    """Only warns if it fails, because the command has taken effect. `since` is the journal's length when it began."""
    try:
        with _locked(tenant, environment.disk):
            if since is not None:
                concurrent = max(_journal_length(tenant, environment.disk) - since, 0)
                entry = msgspec.structs.replace(entry, concurrent=concurrent)
            append_entry(tenant, entry, disk=environment.disk)
    except OSError as error:
        warn(f"the journal in {tenant} can't be updated, so a restore won't know of this command: {reason(error)}")


def run_officer[T](act: Callable[[], Awaitable[T]]) -> T:
    """Runs a command. Raises CommandFailed for all expected errors."""
    try:
        return trio.run(act)
    except HsmRefusal as refusal:
        raise CommandFailed(refusal.message or refusal.code, code=refusal.code) from None
    except EXPECTED as error:
        raise CommandFailed(str(error)) from None


async def follow_rotation(officer: Officer, *, save: Callable[[Tenant], None]) -> None:
    """Switches to the CA of an interrupted rotation, if its members have done so."""
    try:
        if await settle_proposal(officer, save=save, is_rotating=False):
            warn(EARLIER_ATTEMPT_TEXT)
    except OfficerFailed as conflict:  # The command may be its remedy.
        warn(str(conflict))


def _keep_only_own_changes(known: KnownCluster, before: KnownCluster, changed: Set[NodeId]) -> None:
    """Keeps the members of an interrupted rotation. Any other record may be from a CA that it has retired."""
    members = [each for each in before.members if each.node not in changed]
    members += [each for each in known.members if each.node in changed]
    unconfirmed = (*before.unconfirmed, *(each for each in known.unconfirmed if each.node in changed))
    known.members = tuple(sorted(members, key=lambda member: member.node))
    known.unconfirmed = tuple({each.node: each for each in unconfirmed}.values())


class OfficerSession:
    """An unlocked tenant directory. The passphrase is read once, however often `run` is called."""

    def __init__(self, options: argparse.Namespace) -> None:
        """Reads the passphrase and unlocks the tenant directory. Raises CommandFailed."""
        self._folder: Path = options.tenant
        self._environment = real_environment()
        self._hooks = OfficerHooks(
            partial(collect_approvals, getattr(options, "approvals", None)), self._note, self._note_member_time
        )
        self._lead = 0
        """The nanoseconds by which the fastest member's clock is ahead of this one."""
        passphrases = read_secret_variants(options.passphrase_file, PASSPHRASE_QUESTION)
        self._passphrase = self._next_passphrase = passphrases[0]
        with failing_on(TenantMissing):
            self._sealed = self._environment.disk.read(self._folder / OFFICER_NAME)
            self.tenant = unlock_tenant(self._folder, passphrases, disk=self._environment.disk)

    def run[T](self, act: Callable[[Officer, KnownCluster, Environment], Awaitable[T]], *, settles: bool = True) -> T:
        """Runs `act`, and saves the current member list. Raises CommandFailed.

        With `settles`, it first switches to the CA of an interrupted rotation, if its members have that.
        """
        disk = self._environment.disk

        async def run() -> T:
            known = read_known(self._folder, disk=disk)
            before, had_proposal = replace(known, logs=dict(known.logs)), self.tenant.proposed is not None
            officer = Officer(
                self.tenant,
                known.members,
                environment=self._environment,
                hooks=self._hooks,
                unconfirmed=known.unconfirmed,
            )
            try:
                if had_proposal and settles:
                    await follow_rotation(officer, save=self.save)
                return await act(officer, known, self._environment)
            finally:
                known.cluster_id, known.members = self.tenant.cluster_id, officer.members
                known.unconfirmed = tuple(officer.unconfirmed.values())
                if had_proposal and self.tenant.proposed is not None:
                    _keep_only_own_changes(known, before, officer.changed)
                try:
                    if known != before:
                        with _locked(self._folder, disk):
                            write_known(self._folder, known, disk=disk)
                except OSError as error:  # Only warn: the command's result may hold a secret and must not be lost.
                    warn(f"the list of members in {self._folder} can't be updated: {reason(error)}")

        return run_officer(run)

    def change_passphrase(self, passphrase: str) -> None:
        """Sets the passphrase for `finish_rotation`, so that an interrupted command can be repeated unchanged."""
        with failing_on(SealError):
            new_passphrase_seal(passphrase.encode(), entropy=self._environment.entropy)
        self._next_passphrase = passphrase

    def save(self, tenant: Tenant) -> None:
        """Raises `OfficerFailed` rather than overwrite the CA of a rotation that another command has begun."""
        environment, disk, path = self._environment, self._environment.disk, self._folder / OFFICER_NAME
        with _locked(self._folder, disk):
            if disk.read(path) != self._sealed:
                raise OfficerFailed(f"another command has changed {path}: run this one again once that has ended")
            update_tenant(self._folder, tenant, self._passphrase.encode(), disk=disk, entropy=environment.entropy)
            self._sealed = disk.read(path)
        if tenant.ca != self.tenant.ca:
            entry = JournalEntry(environment.clock.wall() // SECOND, Event.ROTATED, tenant.chain.id.hex())
            note_in_journal(self._folder, entry, environment)
        self.tenant = tenant

    def write_copy(self, folder: Path, tenant: Tenant, known: KnownCluster) -> None:
        """Creates a tenant directory with this one's passphrase and files. Raises `TenantMissing` or `OSError`."""
        disk = self._environment.disk
        write_tenant(folder, tenant, self._passphrase.encode(), disk=disk, entropy=self._environment.entropy)
        write_known(folder, known, disk=disk)
        copy_journal(self._folder, folder, disk=disk)
        copy_client_certificates(self._folder, folder, disk=disk)

    def finish_rotation(self) -> None:
        """Raises CommandFailed."""
        self._passphrase = self._next_passphrase
        try:
            self.save(replace(self.tenant, is_rotating=False))
        except OfficerFailed:
            raise CommandFailed(
                f"the backup is written, but another command has changed {self._folder}: no new passphrase was set",
                hint="`keycluster hsm status` shows whether the rotation has ended",
            ) from None

    def backup_recorder(self) -> Callable[[Event, bytes], None]:
        """Returns the function that notes a backup in the journal. Call it before the backup reads any records."""
        before = 0
        with suppress(OSError):  # Appending will fail too, with a warning.
            before = _journal_length(self._folder, self._environment.disk)

        def note(event: Event, backup_id: bytes) -> None:
            entry = JournalEntry(self._environment.clock.wall() // SECOND, event, backup_id.hex())
            note_in_journal(self._folder, entry, self._environment, since=before)

        return note

    def _note_member_time(self, time: int) -> None:
        self._lead = max(self._lead, time - self._environment.clock.wall())

    def _note(self, request: HsmRequest) -> None:
        # Rule H2: a restore compares this time with an automatic backup's, so it is taken from the members' clocks.
        # Otherwise a fast member's earlier backup would seem to have the revocation, and the restore would undo it.
        if (entry := entry_for(request, (self._environment.clock.wall() + self._lead) // SECOND)) is not None:
            note_in_journal(self._folder, entry, self._environment)


def with_officer[T](
    options: argparse.Namespace, act: Callable[[Officer, KnownCluster, Environment], Awaitable[T]]
) -> T:
    """Unlocks the tenant directory, runs `act`, and saves the current member list. Raises CommandFailed."""
    return OfficerSession(options).run(act)
