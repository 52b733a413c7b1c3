"""Changes the seal of a stopped node.

The configuration names the seal, so two files have to change, and one rename can't change both. Each step is durable:

1. If the new seal is a key file, the file is created.
2. The secrets are written to `node.resealed` under the new seal.
3. The configuration is updated to name the new seal. A change of passphrase may leave it unchanged.
4. `node.resealed` is renamed to `node.sealed`.

After a power cut the configured seal opens one of the two files, and the next command to open the seal keeps that one
(`settle_change`).
"""

import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from keycluster.cluster.environment import Disk, Entropy
from keycluster.cluster.text import read_text
from keycluster.cluster.versions import encode
from keycluster.node.config import ConfigError, NodeConfig, SealConfig, SealKind, parse_config, toml_line
from keycluster.node.identity.seal_source import RESEALED_NAME, new_seal, opens, seal_of, settle_change
from keycluster.node.identity.sealing import (
    SEALED_NAME,
    SealError,
    new_passphrase_seal,
    open_secrets,
    refuse_inside,
    seal_bytes,
)

_SEAL_TABLE: Final = re.compile(r"^([ \t]*\[[ \t]*seal[ \t]*\].*\n)((?:(?![ \t]*\[).*\n)*)", re.MULTILINE)
_SETTING: Final = re.compile(r"^[ \t]*[^#\s].*\n", re.MULTILINE)


def change_seal(
    config: NodeConfig,
    wanted: SealConfig,
    *,
    config_file: Path,
    ask_old: Callable[[], bytes],
    ask_new: Callable[[], bytes],
    disk: Disk,
    entropy: Entropy,
) -> bool:
    """Reseals the node's secrets under `wanted`. Returns False if the node already had this seal. Blocking.

    The caller must have locked the data directory. `ask_old` and `ask_new` supply the passphrases of passphrase seals.
    Raises `SealError` or `OSError`.
    """
    changed = replace(config, seal=wanted)
    if wanted.kind is SealKind.KEY_FILE and wanted.path is not None:
        refuse_inside(wanted.path, config.data)
    new_text = None if changed == config else _text_of(changed, config_file, disk)

    old_passphrase = ask_old() if config.seal.kind is SealKind.PASSPHRASE else b""
    if settle_change(config, old_passphrase, disk=disk) and changed == config:
        return True
    try:
        old = seal_of(config, old_passphrase, disk=disk)
        secrets = open_secrets(old, region=config.region, node=config.node, data=config.data, disk=disk)
    except SealError:
        # An earlier, interrupted call may have progressed so far that only the new passphrase works.
        if changed == config and wanted.kind is SealKind.PASSPHRASE and not opens(config, old_passphrase, disk=disk):
            with suppress(SealError):
                new_passphrase = ask_new()
                is_finished_now = settle_change(config, new_passphrase, disk=disk)
                if opens(config, new_passphrase, disk=disk):
                    return is_finished_now
        raise

    if wanted.kind is SealKind.PASSPHRASE:
        new_passphrase = ask_new()
        if new_passphrase == old_passphrase:
            raise SealError("the new passphrase is the same as the current one")
        new = new_passphrase_seal(new_passphrase, entropy=entropy)
    elif changed == config:
        return False
    else:
        new = new_seal(changed, disk=disk, entropy=entropy)
        if new == old:
            raise SealError(f"{wanted.path} has the same key as the old seal: name a file that doesn't exist yet")

    # Written in place, because a temporary file could survive a power cut unnoticed. No seal opens a torn file.
    disk.append(config.data / RESEALED_NAME, 0, seal_bytes(encode(secrets), new, entropy=entropy))
    if new_text is not None:
        try:
            disk.replace(config_file.resolve(), new_text)
        except OSError as error:
            raise SealError(f"{config_file} must name the new seal, but can't be written: {error.strerror}") from None
    disk.rename(config.data / RESEALED_NAME, config.data / SEALED_NAME)
    return True


def _text_of(changed: NodeConfig, file: Path, disk: Disk) -> bytes:
    """Returns the configuration file's content with new settings in `[seal]`. All other lines stay unchanged."""
    settings = toml_line("kind", changed.seal.kind.value)
    if changed.seal.path is not None:
        settings += toml_line("path", str(changed.seal.path))
    with suppress(ConfigError, ValueError):
        text = read_text(disk.read(file) or b"").removesuffix("\n") + "\n"
        content = _SEAL_TABLE.sub(lambda found: found[1] + settings + _SETTING.sub("", found[2]), text).encode()
        if parse_config(content, folder=file.absolute().parent) == changed:
            return content
    raise SealError(f"{file}: can't update the seal's settings; use a [seal] table with one setting per line")
