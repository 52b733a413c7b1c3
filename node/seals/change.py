"""Changes the seals of a node. If it is running, it does steps 2 and 4 itself (server.py).

The configuration names the seals, so two files have to change, and one rename can't change both. Each step is durable:

1. A new key file is created. Every seal that the node will have is verified.
2. The secrets are written to `node.resealed` under these seals.
3. The configuration is updated to name them. A change of passphrase may leave it unchanged.
4. `node.resealed` is renamed to `node.sealed`.

After a power cut the configured seals open one of the two files, and the next command to open the node keeps that one
(`settle_change`, `Unsealer`).
"""

import re
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

import msgspec

from keycluster.cluster.environment import Disk, Entropy
from keycluster.cluster.text import read_text
from keycluster.node.config import ConfigError, NodeConfig, SealConfig, SealKind, checked_seal, read_toml, toml_line
from keycluster.node.seal_config import SealTable, settings_of
from keycluster.node.seals import control
from keycluster.node.seals.devices import rejected_pin_file
from keycluster.node.seals.sealing import (
    RESEALED_NAME,
    SEALED_NAME,
    Seal,
    SealError,
    create_key_file,
    new_passphrase_seal,
    open_bytes,
    open_key_file,
    open_secrets,
    read_sealed,
    refuse_inside,
    seal_bytes,
)
from keycluster.node.seals.slots import Unsealer, enrol, pair_slots, slots_of
from keycluster.node.seals.source import HasSeal, opens, owner_of, unenrolled

_HEADER: Final = r"^[ \t]*\[\[?[ \t]*seal[ \t]*\]\]?"
_SEAL_TABLE: Final = re.compile(rf"{_HEADER}(.*\n)((?:(?![ \t]*\[(?![ \t]*seal[ \t]*\.)).*\n)*)", re.MULTILINE)
"""Matches a seal's table with its subtables. The groups are the rest of the header's line, and the following lines."""
_SETTING: Final = re.compile(r"^[ \t]*[^#\s].*\n", re.MULTILINE)


def change_seal(
    config: HasSeal,
    wanted: SealConfig,
    *,
    config_file: Path,
    ask_old: Callable[[], bytes],
    ask_new: Callable[[], bytes],
    disk: Disk,
    entropy: Entropy,
    renewed: Collection[str] | None = None,
) -> bool:
    """Reseals the node's secrets under `wanted`. Returns False if exactly these seals already opened it. Blocking.

    The caller must have locked the data directory. `ask_old` and `ask_new` supply passphrases. `renewed` names the
    seals that are enrolled again even if their settings are unchanged; by default, that is a single passphrase. Raises
    `SealError` or `OSError`.
    """
    renewed = _renewed_by_default(wanted) if renewed is None else renewed
    for seal in wanted.each:
        if seal.kind is SealKind.KEY_FILE and seal.path is not None:
            refuse_inside(seal.path, config.data)
    new_text = None if wanted == config.seal else _text_with(wanted, config, config_file, disk)
    if new_text is None and not renewed and not wanted.is_simple and _is_in_sync(config, disk):
        return False  # Contacts no device, so that `--sync` can precede every start.

    ask_old, ask_new = cache(ask_old), cache(ask_new)
    was_interrupted = disk.size(config.data / RESEALED_NAME) > 0
    unsealer = Unsealer(config.seal, owner_of(config, disk), passphrase=lambda _: ask_old())
    try:
        old = unsealer.open()
    except SealError:
        # An earlier, interrupted call may have progressed so far that only the new passphrase works.
        if new_text is None and wanted.is_simple and wanted.kind is SealKind.PASSPHRASE:
            with suppress(SealError):
                Unsealer(wanted, owner_of(config, disk), passphrase=lambda _: ask_new()).open()
                return was_interrupted
        raise
    is_renewed = not renewed or (wanted.is_simple and unsealer.has_finished_change)
    if new_text is None and is_renewed and _is_in_sync(config, disk):
        return unsealer.has_finished_change
    if isinstance(config, NodeConfig):
        open_secrets(old, region=config.region, node=config.node, data=config.data, disk=disk)
    sealed = read_sealed(config.data, disk)
    enrolled = pair_slots(config.seal, slots_of(sealed))

    def passphrase(seal: SealConfig) -> bytes:
        if seal.name in enrolled and seal in config.seal.each and seal.name not in renewed:
            unsealer.test(seal, SEALED_NAME)  # A typo must not become the new passphrase.
            return ask_old()
        if config.seal.is_simple and config.seal.kind is SealKind.PASSPHRASE and ask_new() == ask_old():
            raise SealError("the new passphrase is the same as the current one")
        return ask_new()

    new = _new_seal(config, wanted, passphrase, disk=disk, entropy=entropy)
    if new == old:
        raise SealError(f"{wanted.path} has the same key as the old seal: name a file that doesn't exist yet")
    _commit(seal_bytes(open_bytes(sealed, old), new, entropy=entropy), new_text, config, config_file, disk)
    return True


def change_running(
    config: HasSeal,
    wanted: SealConfig,
    *,
    config_file: Path,
    ask_old: Callable[[], bytes],
    ask_new: Callable[[], bytes],
    disk: Disk,
    entropy: Entropy,
    renewed: Collection[str] | None,
    invoked_by: str,
) -> bool:
    """Like `change_seal`, for a running node, which needs none of its old seals."""
    is_sync = wanted == config.seal and renewed is not None and not renewed
    renewed = _renewed_by_default(wanted) if renewed is None else renewed
    with control.connect(config.data):  # Fails before a key file is created or a passphrase is read.
        pass
    old_text = config_file.read_bytes()
    text = old_text if wanted == config.seal else _text_with(wanted, config, config_file, disk)
    is_key_lost = wanted.is_simple and wanted.kind is SealKind.KEY_FILE and not opens(config, b"", disk=disk)
    if is_key_lost and is_sync:  # A new key file could be hidden by the device that is mounted over it later.
        raise SealError(f"{wanted.path} doesn't open the node: mount its device, or enrol that path with --key-file")
    if wanted == config.seal and not renewed and not is_key_lost and _is_in_sync(config, disk):
        return False
    enrolled = pair_slots(config.seal, slots_of(read_sealed(config.data, disk)))

    def passphrase(seal: SealConfig) -> bytes:
        if seal.name in enrolled and seal in config.seal.each and seal.name not in renewed:
            kept = ask_old()
            Unsealer(config.seal, owner_of(config, disk), passphrase=lambda _: kept).test(seal, SEALED_NAME)
            return kept
        new = ask_new()
        if config.seal.kind is SealKind.PASSPHRASE and opens(config, new, disk=disk):
            raise SealError("the new passphrase is the same as the current one; a running node needs only the new one")
        return new

    seal = _new_seal(config, wanted, passphrase, disk=disk, entropy=entropy)
    path = config_file.resolve()
    request = control.Prepare(seal, text, bytes(path), b"", invoked_by)
    with control.prepared(request, config.data, disk, config.seal, wanted) as node:
        if path.read_bytes() != old_text:
            raise SealError(f"{config_file} was edited meanwhile: run the command again")
        if text != old_text:
            try:
                disk.replace(path, text)
            except OSError as error:
                raise SealError(f"{config_file} can't be written: {error.strerror}; edit it, and use --sync") from None
        control.call(node, control.Settle())
    return True


def _renewed_by_default(wanted: SealConfig) -> list[str]:
    return [wanted.name] if wanted.is_simple and wanted.kind is SealKind.PASSPHRASE else []


def _commit(resealed: bytes, new_text: bytes | None, config: HasSeal, config_file: Path, disk: Disk) -> None:
    # Written in place, because a temporary file could survive a power cut unnoticed. No seal opens a torn file.
    disk.append(config.data / RESEALED_NAME, 0, resealed)
    if new_text is not None:
        try:
            disk.replace(config_file.resolve(), new_text)
        except OSError as error:
            if disk.read(config_file.resolve()) != new_text:  # Otherwise the next start could complete the change.
                disk.remove(config.data / RESEALED_NAME)
            raise SealError(f"{config_file} must name the new seal, but can't be written: {error.strerror}") from None
    disk.rename(config.data / RESEALED_NAME, config.data / SEALED_NAME)
    for seal in config.seal.each:
        if seal.kind is SealKind.PKCS11:
            disk.remove(rejected_pin_file(seal, config.data))


def _is_in_sync(config: HasSeal, disk: Disk) -> bool:
    """Whether the sealed file has exactly one slot for each configured seal, and no change is unfinished."""
    return not disk.size(config.data / RESEALED_NAME) and not unenrolled(config, disk)


def _new_seal(
    config: HasSeal, wanted: SealConfig, passphrase: Callable[[SealConfig], bytes], *, disk: Disk, entropy: Entropy
) -> Seal:
    if not wanted.is_simple:
        return enrol(wanted, owner_of(config, disk), passphrase=passphrase, entropy=entropy)
    if wanted.kind is SealKind.PASSPHRASE:
        return new_passphrase_seal(passphrase(wanted), entropy=entropy)
    assert wanted.path is not None
    create_key_file(wanted.path, data=config.data, disk=disk, entropy=entropy)
    return open_key_file(wanted.path, data=config.data, disk=disk)


def seals_in(table: dict[str, object], *, folder: Path, data: Path) -> SealConfig:
    """Validates the seals in a parsed TOML file, and ignores its other tables. Raises `ConfigError`."""
    try:
        seals = msgspec.convert(table.get("seal", ()), SealTable | tuple[SealTable, ...])
    except msgspec.ValidationError as error:
        raise ConfigError(f"seal: {error}") from None
    return checked_seal(seals, folder, data)


def _text_with(wanted: SealConfig, config: HasSeal, file: Path, disk: Disk) -> bytes:
    """Returns the configuration file's content with the wanted seals. Comments and other settings stay unchanged."""
    header = "[[seal]]" if wanted.spares else "[seal]"
    present = list(config.seal.each)
    added = "\n".join(
        f"{header}\n{''.join(toml_line(*setting) for setting in settings_of(seal))}"
        for seal in wanted.each
        if seal not in present
    )

    def rewrite(found: re.Match[str]) -> str:
        is_kept = present.pop(0) in wanted.each
        end = max((line.end() for line in _SETTING.finditer(found[2])), default=0)
        settings, rest = found[2][:end], found[2][end:]
        here = "" if present else added
        if is_kept:
            return f"{header}{found[1]}{settings}" + (f"\n{here}" if here else "") + rest
        return here + _SETTING.sub("", settings) + (rest if here else rest.removeprefix("\n"))

    with suppress(ConfigError, ValueError, IndexError):
        text = read_text(disk.read(file) or b"").removesuffix("\n") + "\n"
        content = _SEAL_TABLE.sub(rewrite, text).encode()
        before, after = read_toml(text.encode()), read_toml(content)
        is_rest_unchanged = before | {"seal": None} == after | {"seal": None}
        if is_rest_unchanged and seals_in(after, folder=file.absolute().parent, data=config.data) == wanted:
            return content
    raise SealError(f"{file}: can't update the seal's settings; use a [seal] table with one setting per line")
