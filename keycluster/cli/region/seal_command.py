"""`keycluster seal change`: replaces a stopped node's key file or passphrase."""

import argparse
from pathlib import Path
from typing import TYPE_CHECKING, Final

from keycluster.cli.common.node_setup import check_owner, config_and_environment, hardened
from keycluster.cli.common.output import CommandFailed, Output

if TYPE_CHECKING:
    from keycluster.node.config import SealConfig

CHANGE_DESCRIPTION: Final = (
    "Re-encrypts a stopped KMS node's secrets under a new key file or passphrase, and updates [seal] in its "
    "configuration. Passphrases are read from the terminal, or as lines of standard input: first the old one, if "
    "any, then the new one. If it is interrupted, the node still starts, and running it again resumes. Earlier "
    "copies of the disk still open with the old seal. Run it as the node's user."
)


def add_to(commands: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    group = commands.add_parser(
        "seal", help="manage the key file or passphrase that protects a node's secrets"
    ).add_subparsers(title="commands", metavar="COMMAND", required=True)
    change = group.add_parser(
        "change", help="change a stopped node's key file or passphrase", description=CHANGE_DESCRIPTION
    )
    change.add_argument("--config", type=Path, required=True, metavar="FILE", help="the node's configuration (TOML)")
    kind = change.add_mutually_exclusive_group(required=True)
    kind.add_argument(
        "--key-file",
        type=Path,
        metavar="FILE",
        help="the new key file, outside the data directory; created if it doesn't exist",
    )
    kind.add_argument("--passphrase", action="store_true", help="seal with a passphrase of at least 12 bytes")
    change.add_argument(
        "--pipe",
        type=Path,
        metavar="FILE",
        help="the named pipe from which the node reads the passphrase at startup; required for a service (default: "
        "the current setting, or the terminal or standard input)",
    )
    change.add_argument("--json", action="store_true", help="print JSON")
    change.set_defaults(run=_change)


def _change(options: argparse.Namespace, output: Output) -> None:
    if options.pipe is not None and not options.passphrase:
        raise CommandFailed("--pipe needs --passphrase", status=2)
    hardened()
    from keycluster.cluster.environment import FolderInUse
    from keycluster.node.config import SealKind
    from keycluster.node.data_directory import holds_node, lock_data
    from keycluster.node.identity.seal_change import change_seal
    from keycluster.node.identity.seal_source import ask_passphrase
    from keycluster.node.identity.sealing import SealError

    config, environment = config_and_environment(options)
    wanted = _wanted(options, config.seal)
    if not holds_node(config.data, environment.disk):
        raise CommandFailed(f"{config.data} holds no node yet")
    check_owner(config.data)
    try:
        unlock = lock_data(config.data, environment.disk)
    except FolderInUse as error:
        raise CommandFailed(f"{error}: stop the node first") from None
    try:
        is_changed = change_seal(
            config,
            wanted,
            config_file=options.config,
            ask_old=ask_passphrase,
            ask_new=_ask_new,
            disk=environment.disk,
            entropy=environment.entropy,
        )
    except SealError as error:
        raise CommandFailed(str(error)) from None
    finally:
        unlock()

    key_file = None if options.passphrase else str(wanted.path)
    sealed = f"{config.node} is sealed by {key_file or 'the new passphrase'}"
    lines = [f"{sealed} now" if is_changed else f"nothing was changed: {sealed} already"]
    if wanted != config.seal:
        lines.append(f"updated [seal] in {options.config}")
        if config.seal.kind is SealKind.KEY_FILE:
            lines.append(f"erase {config.seal.path} and its copies: it still opens earlier copies of this disk")
    output.result(
        {"Node": config.node, "Kind": wanted.kind.value, "KeyFile": key_file, "Changed": is_changed}, lines=lines
    )


def _wanted(options: argparse.Namespace, present: "SealConfig") -> "SealConfig":
    from keycluster.node.config import SealConfig, SealKind

    if options.key_file is not None:
        return SealConfig(SealKind.KEY_FILE, options.key_file.absolute())
    if options.pipe is None:
        return present if present.kind is SealKind.PASSPHRASE else SealConfig(SealKind.PASSPHRASE)
    if not options.pipe.is_fifo():
        raise CommandFailed(f"{options.pipe} is not a named pipe: create one with `mkfifo -m 600`")
    return SealConfig(SealKind.PASSPHRASE, options.pipe.absolute())


def _ask_new() -> bytes:
    from keycluster.node.identity.seal_source import ask_passphrase
    from keycluster.node.identity.sealing import SealError

    try:
        return ask_passphrase("New passphrase: ", confirm=True)
    except SealError as error:
        raise SealError(f"the seal is unchanged, because no new passphrase was read: {error}") from None
