"""`keycluster seal`: lists, tests and changes the seals of a node or an HSM node."""

import argparse
import os
import select
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

from keycluster.cli.common.node_setup import hardened
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import CommandFailed, Output, failing_on, printable
from keycluster.cli.common.secret_places import check_new_seals
lazy from keycluster.cli.common.node_setup import become_owner
lazy from keycluster.cluster.environment import Environment, FolderInUse
lazy from keycluster.node.common.daemon.users import as_editor, become_editor
lazy from keycluster.node.common.seals import control
lazy from keycluster.node.common.seals.change import change_running, change_seal, seals_in
lazy from keycluster.node.common.seals.monitor import SealState
lazy from keycluster.node.common.seals.sealing import RESEALED_NAME, SEALED_NAME, SealError, read_sealed
lazy from keycluster.node.common.seals.slots import Slot, Unsealer, pair_slots, slots_of
lazy from keycluster.node.common.seals.source import HasSeal, ask_passphrase, owner_of
lazy from keycluster.node.common.settings.seals import (
    CREDENTIALS_VARIABLE,
    SealConfig,
    SealKind,
    SealSettingError,
    key_region,
    reads_credential,
)
lazy from keycluster.node.common.settings.toml_file import ConfigError, load_toml
lazy from keycluster.node.common.system.environment import real_environment
lazy from keycluster.node.hsm.config import HsmConfig, hsm_config_of, refuse_own_token
lazy from keycluster.node.kms.config import config_of
lazy from keycluster.node.kms.upkeep.data_directory import holds_node, lock_data

NEXT_LINE_S: Final = 1.0
"""The time to wait for a surplus line if standard input stays open."""
CHANGE_DESCRIPTION: Final = (
    "Re-encrypts a node's secrets under other seals, and updates its configuration. All seals that it keeps or gets "
    "must be available. A stopped node also needs one current seal; a running node needs none, and audits the change. "
    "In both cases passphrases are read from the terminal, or as lines of standard input: first the old one, if it is "
    "kept or no other seal works, then the new one. If it is interrupted, the node still starts, with the new "
    "passphrase or else the old one, and running it again resumes. Earlier copies of the disk still open with the "
    "old seals. Run it as root or the node's user."
)
LIST_DESCRIPTION: Final = (
    "Lists the seals in a node's configuration and in its data directory, without using them. The node may be "
    "running. A seal that is `not enrolled`, `edited` or `not configured` was added, changed or deleted in the "
    "file, which has no effect until `seal change --sync`."
)
TEST_DESCRIPTION: Final = (
    "Opens the node's secrets with each seal, as a start would, and exits with status 1 if any fails. Without names, a "
    "running node repeats its own tests too. A passphrase is tested only if you name it; it is read from the terminal "
    "or standard input. Run it as root or the node's user."
)


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    group = noun(commands, "seal", needs_linux=True)
    parsers = {}
    for name, help_text, description, run in (
        ("list", "list a node's seals", LIST_DESCRIPTION, _list),
        ("test", "check that each seal opens the node", TEST_DESCRIPTION, _test),
        ("change", "add, remove or replace a node's seals", CHANGE_DESCRIPTION, _change),
    ):
        parser = parsers[name] = group.add_parser(
            name, help=help_text, description=description, has_secret=name == "change"
        )
        parser.add_argument(
            "--config", type=Path, required=True, metavar="FILE", help="the node's configuration (TOML)"
        )
        parser.add_argument("--json", action="store_true", help="print JSON")
        parser.set_defaults(drops_root_itself=True, run=run)
    parsers["test"].add_argument("names", nargs="*", metavar="NAME", help="the seals to test (default: all)")

    change = parsers["change"]
    kind = change.add_mutually_exclusive_group()
    kind.add_argument(
        "--key-file",
        type=Path,
        metavar="FILE",
        help="replace the node's only seal with this key file, off the data disk; created if it doesn't exist",
    )
    kind.add_argument(
        "--passphrase", action="store_true", help="replace the node's only seal with a passphrase of at least 12 bytes"
    )
    kind.add_argument(
        "--add",
        type=Path,
        metavar="FILE",
        help="add the seals in this file's [seal] or [[seal]] tables, as if they were in the node's configuration",
    )
    kind.add_argument(
        "--sync",
        action="store_true",
        help="apply an edited configuration: add its new seals and remove the others. It must keep one seal "
        "unchanged. Without an edit, this does nothing",
    )
    change.add_argument(
        "--remove", action="append", default=[], metavar="NAME", help="remove this seal; repeatable, also with --add"
    )
    change.add_argument(
        "--lost-passphrase", action="store_true", help="read only the new passphrase; for a running node"
    )
    change.add_argument(
        "--pipe",
        type=Path,
        metavar="FILE",
        help="the named pipe from which the node reads the passphrase at startup; required for a service (default: "
        "the current setting, or the terminal or standard input)",
    )


def _load(path: Path) -> tuple[HasSeal, Environment]:
    """Loads the configuration of an existing node or HSM node. Raises CommandFailed or OSError."""
    try:
        table = load_toml(path)
        parse = hsm_config_of if "link" in table or "token" in table else config_of
        config: HasSeal = parse(table, folder=path.absolute().parent)
    except ConfigError as error:
        raise CommandFailed(f"{path}: {error}") from None
    environment = real_environment()
    if not holds_node(config.data, environment.disk):
        raise CommandFailed(f"{config.data} holds no node yet")
    return config, environment


def _list(options: argparse.Namespace, output: Output) -> None:
    become_editor(options.config)
    config, environment = _load(options.config)
    with failing_on(SealError):
        slots = slots_of(read_sealed(config.data, environment.disk))
    paired = pair_slots(config.seal, slots, owner_of(config, environment.disk))
    rows = [
        (seal.name, seal.kind.value, _state(seal, paired.get(seal.name)), _source(seal)) for seal in config.seal.each
    ]
    rows += [(slot.name, slot.kind.value, "not configured", "") for slot in slots if slot not in paired.values()]
    seals = [dict(zip(("Name", "Kind", "State", "Source"), row, strict=True)) for row in rows]
    output.table(("NAME", "KIND", "STATE", "SOURCE"), rows, value={"Node": config.node, "Seals": seals})


def _state(seal: SealConfig, slot: Slot | None) -> str:
    if slot is None:
        return "not enrolled"
    return "enrolled" if slot.is_current(seal) else "edited"


def _source(seal: SealConfig) -> str:
    if seal.kind is SealKind.KMS:
        return f"{seal.key} in {'region' if seal.endpoints else 'AWS region'} {key_region(seal)}"
    if seal.kind is SealKind.PKCS11:
        return f"key {seal.key} in token {seal.token}"
    if seal.kind is SealKind.COMMAND:
        return seal.command[0]
    return str(seal.path or ("standard input" if seal.descriptor is None else f"descriptor {seal.descriptor}"))


def _test(options: argparse.Namespace, output: Output) -> int:
    hardened()
    become_editor(options.config)
    config, environment = _load(options.config)
    become_owner(config.data)
    _check_names(options.names, config)
    unsealer = Unsealer(config.seal, owner_of(config, environment.disk), passphrase=lambda _: ask_passphrase())
    in_node = {} if options.names else _failures_in_node(config)
    results = []
    for seal in config.seal.each:
        if options.names and seal.name not in options.names:
            continue
        result, why = "ok", None
        if seal.kind is SealKind.PASSPHRASE and not options.names:
            result, why = "skipped", "name it to enter the passphrase"
        elif reads_credential(seal) and CREDENTIALS_VARIABLE not in os.environ and not options.names:
            result, why = "skipped", "it needs a credential: run this command under systemd-run"
        else:
            try:
                unsealer.test(seal, RESEALED_NAME, SEALED_NAME)
            except SealError as error:
                result, why = "failed", str(error).removeprefix(f"seal {seal.name}: ")
        if result != "failed" and seal.name in in_node:
            result, why = "failed", f"in the running node: {in_node[seal.name]}"
        results.append({"Name": seal.name, "Kind": seal.kind.value, "Result": result, "Reason": why})
        if not output.json:
            print(printable(": ".join(filter(None, (seal.name, result, why)))), flush=True)
    output.result({"Node": config.node, "Seals": results})
    return int(any(result["Result"] == "failed" for result in results))


def _failures_in_node(config: HasSeal) -> dict[str, str | None]:
    """Has a running node test its seals inside its sandbox. Returns the reason for each that fails there."""
    try:
        with control.connect(config.data, config.seal, config.seal) as node:  # It may have to finish a round first.
            seals = control.call(node, control.Retest())
    except control.NotListening:
        return {}
    except SealError as error:
        raise CommandFailed(str(error)) from None
    return {seal.name: seal.reason for seal in seals if seal.state == SealState.FAILED}


def _check_names(names: list[str], config: HasSeal) -> None:
    known = [seal.name for seal in config.seal.each]
    for name in names:
        if name not in known:
            raise CommandFailed(f"the configuration has no seal named {name!r}; it has: {', '.join(known)}")


def _change(options: argparse.Namespace, output: Output) -> None:
    replaces = options.key_file is not None or options.passphrase
    if options.pipe is not None and not options.passphrase:
        raise CommandFailed("--pipe needs --passphrase", status=2)
    if options.remove and (replaces or options.sync):
        raise CommandFailed("--remove can be combined only with --add", status=2)
    if not (replaces or options.add or options.remove or options.sync):
        raise CommandFailed("give --add, --remove, --sync, --key-file or --passphrase", status=2)
    hardened()
    with as_editor(options.config):
        config, environment = _load(options.config)
    wanted = _replacement(options, config.seal) if replaces else _edited(options, config, environment)

    # Note the caller before giving up root. A seal may name a program, and whoever can edit the configuration must not
    # get that run as root.
    invoked_by = printable(os.environ.get("SUDO_USER") or f"uid {os.getuid()}")[:64]
    become_editor(options.config)
    become_owner(config.data)
    check_new_seals(_to_enrol(options, config, wanted, environment), config.data)

    passphrases = _Passphrases(config.seal, is_lost=options.lost_passphrase)
    arguments: dict[str, Any] = {
        "config_file": options.config,
        "ask_old": passphrases.old,
        "ask_new": passphrases.new,
        "disk": environment.disk,
        "entropy": environment.entropy,
        # A seal that is both removed and added is enrolled again, even with the same settings.
        "renewed": None if replaces else [seal.name for seal in wanted.each if seal.name in options.remove],
    }
    with failing_on(SealError):
        with ExitStack() as locked:
            try:
                locked.callback(lock_data(config.data, environment.disk))
            except FolderInUse:
                # A running node holds the lock, so the change must go through it.
                is_changed = change_running(
                    config, wanted, invoked_by=invoked_by, is_passphrase_lost=options.lost_passphrase, **arguments
                )
            else:
                is_changed = change_seal(config, wanted, **arguments)
        slots = slots_of(read_sealed(config.data, environment.disk))

    # A slot that no wanted seal matches still opens the node's secrets, so the operator must learn of it.
    paired = pair_slots(wanted, slots, owner_of(config, environment.disk))
    retained = [slot.name for slot in slots if slot not in paired.values()]
    _report_change(options, output, config, wanted, is_changed=is_changed, retained=retained)


def _to_enrol(
    options: argparse.Namespace, config: HasSeal, wanted: SealConfig, environment: Environment
) -> list[SealConfig]:
    """Returns the wanted seals that the node doesn't keep. A kept one must not block a change, or `--sync` a start."""
    if options.key_file is not None:
        return [] if wanted == config.seal and options.key_file.exists() else [wanted]
    with failing_on(SealError):
        slots = slots_of(read_sealed(config.data, environment.disk))
    enrolled = pair_slots(config.seal, slots, owner_of(config, environment.disk))
    kept = [seal for seal in config.seal.each if seal.name in enrolled and enrolled[seal.name].is_current(seal)]
    return [seal for seal in wanted.each if seal not in kept or seal.name in options.remove]


def _report_change(
    options: argparse.Namespace,
    output: Output,
    config: HasSeal,
    wanted: SealConfig,
    *,
    is_changed: bool,
    retained: list[str],
) -> None:
    names = [seal.name for seal in wanted.each]
    key_file = str(wanted.path) if wanted.is_simple and wanted.kind is SealKind.KEY_FILE else None
    by = key_file or ("the new passphrase" if options.passphrase else " or ".join(names))
    sealed = f"{config.node} is sealed by {by}"
    lines = [f"{sealed} now" if is_changed else f"nothing was changed: {sealed} already"]
    if wanted != config.seal:
        lines.append(f"updated [seal] in {options.config}")
    kept_paths = {seal.path for seal in wanted.each}
    if retained:
        lines.append(
            f"still enrolled, because this change depends on files in memory: {', '.join(retained)}. Put the new seals "
            "in the configuration's source, such as Helm's values; --sync before the next start removes the others"
        )
    for seal in () if retained else config.seal.each:
        if seal.kind is SealKind.KEY_FILE and seal.path not in kept_paths:
            lines.append(f"erase {seal.path} and its copies: it still opens earlier copies of this disk")
        elif seal.kind is not SealKind.KEY_FILE and seal.name not in names:
            lines.append(f"seal {seal.name} still opens earlier copies of this disk")
    result = {"Node": config.node, "Kind": wanted.kind.value, "KeyFile": key_file, "Changed": is_changed}
    output.result(result | {"Seals": names + retained}, lines=lines)


def _replacement(options: argparse.Namespace, present: SealConfig) -> SealConfig:
    """Returns the seal that --key-file or --passphrase describes."""
    if present.spares:
        raise CommandFailed("this node has several seals: change them with --add and --remove")
    if options.key_file is not None:
        return SealConfig(SealKind.KEY_FILE, options.key_file.absolute())
    if options.pipe is None:
        return present if present.kind is SealKind.PASSPHRASE else SealConfig(SealKind.PASSPHRASE)
    if not options.pipe.is_fifo():
        raise CommandFailed(f"{options.pipe} is not a named pipe: create one with `mkfifo -m 600`")
    return SealConfig(SealKind.PASSPHRASE, options.pipe.absolute())


def _edited(options: argparse.Namespace, config: HasSeal, environment: Environment) -> SealConfig:
    """Returns the configured seals after --remove and --add. Raises CommandFailed or OSError."""
    if not environment.disk.size(config.data / RESEALED_NAME):  # An interrupted call may have removed them already.
        _check_names(options.remove, config)
    added: tuple[SealConfig, ...] = ()
    if options.add is not None:
        try:
            with as_editor(options.add):
                table = load_toml(options.add)
            if "seal" not in table:
                raise CommandFailed(f"{options.add} has no [seal] or [[seal]] table")
            new = seals_in(table, folder=options.config.absolute().parent, data=config.data)
            if isinstance(config, HsmConfig):
                refuse_own_token(new, config.token)
        except ConfigError as error:
            raise CommandFailed(f"{options.add}: {error}") from None
        added = new.each
    for seal in added:
        if seal.kind is SealKind.PASSPHRASE and seal.path is not None and not seal.path.is_fifo():
            raise CommandFailed(f"{seal.path} is not a named pipe: create one with `mkfifo -m 600`")
    seals = [seal for seal in config.seal.each if seal.name not in options.remove or seal in added]
    seals += [seal for seal in added if seal not in seals]
    if not seals:
        raise CommandFailed("no seal would be left to open the node", hint="add another one with --add FILE")
    try:
        return SealConfig.of(seals)
    except SealSettingError as error:
        raise CommandFailed(str(error), hint="to replace a seal, give --remove NAME too") from None


class _Passphrases:
    """Reads the passphrases of `seal change`. Its methods raise `SealError`."""

    def __init__(self, present: SealConfig, *, is_lost: bool) -> None:
        self._is_lost = is_lost
        self._is_old_unread = any(seal.kind == "passphrase" for seal in present.each)

    def old(self) -> bytes:
        if self._is_lost:
            raise SealError("a lost passphrase can't be kept, and can't open a stopped node")
        self._is_old_unread = False
        return ask_passphrase()

    def new(self) -> bytes:
        try:
            new = following = ask_passphrase("New passphrase: ", confirm=True)
        except SealError as error:
            raise SealError(f"the seal is unchanged, because no new passphrase was read: {error}") from None
        if self._is_old_unread and not sys.stdin.isatty() and select.select([sys.stdin], [], [], NEXT_LINE_S)[0]:
            with suppress(SealError):
                following = ask_passphrase()
        if following != new:  # The first line was meant as the old passphrase.
            raise SealError("the seal is unchanged: this change reads only the new passphrase, but got two")
        return new
