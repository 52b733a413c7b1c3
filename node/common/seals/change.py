"""Changes the seals of a node. If it is running, it does steps 2 and 4 itself (server.py).

The configuration names the seals, so two files have to change, and one rename can't change both. Each step is durable:

1. A new key file is created. Every seal that the node will have is verified.
2. The secrets are written to `node.resealed` under these seals.
3. The configuration is updated to name them. A change of passphrase may leave it unchanged.
4. `node.resealed` is renamed to `node.sealed`.

After a power cut the configured seals open one of the two files, and the next command to open the node keeps that one
(`settle_change`, `Unsealer`).

A change must not cost the node a way to restart. So a kept seal has to open its present slot, and if a restart may lose
the new configuration or all new seals, slots are only added. A later `--sync` of the stopped node drops the others.
"""

from collections.abc import Callable, Collection
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

import msgspec

from keycluster.cluster.environment import Disk, Entropy
from keycluster.host.files import read_file
from keycluster.host.text import read_text
from keycluster.node.common.seals import control
from keycluster.node.common.seals.devices import rejected_pin_file
from keycluster.node.common.seals.sealing import (
    RESEALED_NAME,
    SEALED_NAME,
    Seal,
    SealError,
    open_bytes,
    open_secrets,
    read_sealed,
    refuse_inside,
    seal_bytes,
)
from keycluster.node.common.seals.slots import (
    Slot,
    SlotKey,
    Unsealer,
    extended,
    pair_slots,
    seal_with,
    slot_keys,
    slots_of,
)
from keycluster.node.common.seals.source import HasSeal, InRegion, owner_of, unenrolled
from keycluster.node.common.seals.volatile import is_volatile, volatile_file
from keycluster.node.common.settings.seals import SealConfig, SealKind, SealTable, checked_seal, seal_table
from keycluster.node.common.settings.toml_file import CONFIG_BYTES_MAX, ConfigError, read_toml
lazy from keycluster.node.common.seals.seal_tables import edit_seals  # A running node doesn't load tomlkit.

_SAME_PASSPHRASE: Final = "the new passphrase is the same as the current one"  # noqa: S105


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

    # Opening the node has settled any interrupted change, which may have been this one.
    is_renewed = not renewed or (wanted.is_simple and unsealer.has_finished_change)
    if new_text is None and is_renewed and _is_in_sync(config, disk):
        return unsealer.has_finished_change
    if isinstance(config, InRegion):  # Refuses another node's data directory.
        open_secrets(old, region=config.region, node=config.node, data=config.data, disk=disk)

    sealed = read_sealed(config.data, disk)
    kept = _kept_slots(config, wanted, renewed, disk)

    def passphrase(seal: SealConfig) -> bytes:
        if seal.name in kept:
            return ask_old()
        if config.seal.is_simple and config.seal.kind is SealKind.PASSPHRASE and ask_new() == ask_old():
            raise SealError(_SAME_PASSPHRASE)
        return ask_new()

    # A reboot loses a configuration on tmpfs. The old one may then return, so its seals must keep their slots.
    # Unlike in `change_running`, seals' files may be on tmpfs: the `--sync` before a start must drop the old slots.
    volatile = config_file if new_text is not None and is_volatile(config_file, data=config.data) else None
    new = _new_seal(config, wanted, passphrase, kept=kept, volatile=volatile, disk=disk, entropy=entropy)
    if isinstance(new, tuple):
        new = extended(old, new, entropy)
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
    is_passphrase_lost: bool = False,
) -> bool:
    """Like `change_seal`, for a running node, which needs none of its old seals.

    Before a new passphrase it reads the old one whenever `change_seal` would, unless `is_passphrase_lost`.
    """
    is_sync = wanted == config.seal and renewed is not None and not renewed
    renewed = _renewed_by_default(wanted) if renewed is None else renewed
    with control.connect(config.data):  # Fails before a key file is created or a passphrase is read.
        pass
    old_text = read_file(config_file, CONFIG_BYTES_MAX)
    text = old_text if wanted == config.seal else _text_with(wanted, config, config_file, disk)

    # If its only key file is lost, the node can't restart, but still has its secrets in memory. Enrolling the same path
    # again saves it, so that counts as a change although the configuration stays the same.
    is_same_key_file = wanted == config.seal and wanted.is_simple and wanted.kind is SealKind.KEY_FILE
    is_key_lost = is_same_key_file and not _opens(config, wanted, bytes, disk)
    if is_key_lost and is_sync:  # A new key file could be hidden by the device that is mounted over it later.
        raise SealError(f"{wanted.path} doesn't open the node: mount its device, or enrol that path with --key-file")
    if wanted == config.seal and not renewed and not is_key_lost and _is_in_sync(config, disk):
        return False

    kept = {} if is_key_lost else _kept_slots(config, wanted, renewed, disk)
    ask_new = cache(ask_new)
    old, new = _passphrase_in(config.seal), _passphrase_in(wanted)
    # The node doesn't need the old passphrase, but the input must mean the same as for a stopped node. Otherwise a
    # script that supplies the old passphrase and then the new one would enrol the old one, even if it is mistyped.
    if old and new and new.name not in kept and old.name in _paired(config, disk):
        passphrase_last = sorted(config.seal.each, key=lambda seal: seal == old)
        if not is_passphrase_lost and not any(_opens(config, seal, ask_old, disk) for seal in passphrase_last):
            with suppress(SealError):
                if wanted == config.seal and _opens(config, old, ask_new, disk):
                    return False  # An earlier call has finished this change.
            raise SealError("wrong passphrase: give the old one first, or use --lost-passphrase")
        if config.seal.is_simple and _opens(config, old, ask_new, disk):
            raise SealError(_SAME_PASSPHRASE)

    def passphrase(seal: SealConfig) -> bytes:
        return ask_old() if seal.name in kept else ask_new()

    # Step 1: verify the seals. If a reboot may lose them or the configuration, the old slots stay too.
    volatile = volatile_file(wanted, config_file, config.data)
    seal = _new_seal(config, wanted, passphrase, kept=kept, volatile=volatile, disk=disk, entropy=entropy)

    # Step 2: the node writes `node.resealed`.
    path = config_file.resolve()
    request = control.Prepare(seal, text, bytes(path), b"", invoked_by)
    with control.prepared(request, config.data, disk, config.seal, wanted) as node:
        # `text` was derived from `old_text`, so writing it would discard an edit made since.
        if read_file(path, CONFIG_BYTES_MAX) != old_text:
            raise SealError(f"{config_file} was edited meanwhile: run the command again")
        # Once the node has discarded `node.resealed`, the new configuration would name seals that open nothing.
        if _is_abandoned(seal, config, disk):
            raise SealError("the seals are unchanged, because the node stopped waiting: run the command again")

        # Steps 3 and 4: write the configuration, and have the node rename the file.
        try:
            if text != old_text:
                disk.replace(path, text)
            control.call(node, control.Settle())
        except OSError as error:
            raise SealError(f"{config_file} can't be written: {error.strerror}; edit it, and use --sync") from None
        finally:
            # The node may have given up between the check above and the write. It then needs the old seals to restart.
            if old_text != text == read_file(path, CONFIG_BYTES_MAX) and _is_abandoned(seal, config, disk):
                disk.replace(path, old_text)
    return True


def _is_abandoned(new: Seal | tuple[SlotKey, ...], config: HasSeal, disk: Disk) -> bool:
    """Whether the node has discarded a prepared change. Its files decide, because its response may be lost."""
    if disk.size(config.data / RESEALED_NAME):
        return False
    sealed = read_sealed(config.data, disk)
    if isinstance(new, tuple):
        return new[0].slot.name not in {slot.name for slot in slots_of(sealed)}
    with suppress(SealError):
        open_bytes(sealed, new)
        return False
    return True


def _slots(config: HasSeal, disk: Disk) -> tuple[Slot, ...]:
    return slots_of(read_sealed(config.data, disk))


def _paired(config: HasSeal, disk: Disk) -> dict[str, Slot]:
    return pair_slots(config.seal, _slots(config, disk), owner_of(config, disk))


def _kept_slots(config: HasSeal, wanted: SealConfig, renewed: Collection[str], disk: Disk) -> dict[str, Slot]:
    """Returns the slots of the wanted seals that are neither added, edited nor renewed, by the seal's name."""
    slots = _paired(config, disk)
    staying = (seal for seal in wanted.each if seal in config.seal.each and seal.name not in renewed)
    return {seal.name: slot for seal in staying if (slot := slots.get(seal.name)) and slot.has_key_of(seal)}


def _passphrase_in(seals: SealConfig) -> SealConfig | None:
    return next((seal for seal in seals.each if seal.kind is SealKind.PASSPHRASE), None)


def _opens(config: HasSeal, seal: SealConfig, ask: Callable[[], bytes], disk: Disk) -> bool:
    passphrase = ask() if seal.kind is SealKind.PASSPHRASE else b""
    with suppress(SealError):
        Unsealer(config.seal, owner_of(config, disk), passphrase=lambda _: passphrase).test(seal, SEALED_NAME)
        return True
    return False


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
    config: HasSeal,
    wanted: SealConfig,
    passphrase: Callable[[SealConfig], bytes],
    *,
    kept: dict[str, Slot],
    volatile: Path | None,
    disk: Disk,
    entropy: Entropy,
) -> Seal | tuple[SlotKey, ...]:
    """Returns the new seal or, if the change depends on a `volatile` file, only the slots to add."""
    added = {seal.name for seal in wanted.each} - kept.keys()
    if volatile and (not added or added & {slot.name for slot in _slots(config, disk)}):
        raise SealError(
            f"{volatile} is in memory (tmpfs), so all seals stay enrolled: --add one with a new name, or edit the "
            "configuration's source and use --sync before the next start"
        )
    keys = slot_keys(wanted, owner_of(config, disk), kept=kept, passphrase=passphrase, entropy=entropy)
    if volatile:
        return tuple(key for key in keys if key.slot.name in added)
    return keys[0].key if wanted.is_simple else seal_with(keys, entropy)


def seals_in(table: dict[str, object], *, folder: Path, data: Path) -> SealConfig:
    """Validates the seals in a parsed TOML file, and ignores its other tables. Raises `ConfigError`."""
    try:
        seals = msgspec.convert(table.get("seal", ()), SealTable | tuple[SealTable, ...])
    except msgspec.ValidationError as error:
        raise ConfigError(f"seal: {error}") from None
    return checked_seal(seals, folder, data)


def _text_with(wanted: SealConfig, config: HasSeal, file: Path, disk: Disk) -> bytes:
    """Returns the configuration file's content with the wanted seals. Comments and other settings stay unchanged."""
    kept = [seal in wanted.each for seal in config.seal.each]
    added = [seal_table(seal) for seal in wanted.each if seal not in config.seal.each]
    with suppress(ConfigError, ValueError):
        text = read_text(disk.read(file) or b"").removesuffix("\n") + "\n"
        content = edit_seals(text, kept=kept, added=added).encode()
        before, after = read_toml(text.encode()), read_toml(content)
        is_rest_unchanged = before | {"seal": None} == after | {"seal": None}
        if is_rest_unchanged and seals_in(after, folder=file.absolute().parent, data=config.data) == wanted:
            return content
    raise SealError(f"{file}: can't update the seal's settings; give each seal one [seal] or [[seal]] table")
