"""`keycluster data inspect`: lists the key and key material that each encrypted file needs."""

import argparse
from pathlib import Path
from typing import Final

from keycluster.cli.common.arguments import material_id, path_or_stream
from keycluster.cli.common.completeness import require_complete
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import CommandFailed, Output
from keycluster.cli.keys.ciphertext_text import base64_in
lazy from keycluster.cli.common.files import open_source
lazy from keycluster.client.ciphertexts import CiphertextKey, inspect_ciphertext
lazy from keycluster.host.text import read_text

UNKNOWN: Final = "unknown"
BINARY_STARTS: Final = (b"\x01", b"\x02")
"""The versions of blobs and of envelope messages. No text begins with them."""
TEXT_BYTES_MAX: Final = 4 << 20
"""This much of a text file has the longest header, even in Base64 and UTF-16."""


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    help_text = "list the key and key material that each encrypted file needs"
    parser = noun(commands, "data").add_parser(
        "inspect",
        help=help_text,
        description=f"{help_text}. It reads only headers, decrypts nothing and needs no region. The material of a key "
        "in a custom key store is unknown. See docs/keys/life-cycle.md.",
        examples=["secret.b64 dump.sql.enc"],
    )
    parser.add_argument(
        "files",
        nargs="+",
        type=path_or_stream,
        metavar="FILE",
        help="a ciphertext or an envelope message, as bytes, in Base64 or in `encrypt`'s JSON; - is standard input",
    )
    parser.add_argument(
        "--material",
        type=material_id,
        metavar="ID",
        help="list only the files that need this key material. Exits with 1 if a file's material is unknown",
    )
    parser.add_argument("--json", action="store_true", help="print JSON")
    parser.set_defaults(run=_inspect)


def _inspect(options: argparse.Namespace, output: Output) -> None:
    found: list[tuple[Path, CiphertextKey]] = []
    omissions = []
    for path in options.files:
        try:
            keys = _keys_of(path)
        except CommandFailed as failure:
            omissions.append(failure.message)
            continue
        matches = [key for key in keys if options.material in (None, key.key_material_id)]
        found += ((path, key) for key in matches)
        if not matches and any(key.key_material_id is None for key in keys):
            omissions.append(f"{path}: it doesn't name its key material, so it may need this one")
    output.table(
        ["FILE", "KEY", "MATERIAL"],
        [[str(path), key.key_id or UNKNOWN, key.key_material_id or UNKNOWN] for path, key in found],
        value=[
            {"File": str(path), "KeyId": key.key_id, "KeyArn": key.key_arn, "KeyMaterialId": key.key_material_id}
            for path, key in found
        ],
    )
    require_complete(omissions)


def _keys_of(path: Path) -> tuple[CiphertextKey, ...]:
    """Raises CommandFailed."""
    try:
        with open_source(path) as file:
            if file.peek(1).startswith(BINARY_STARTS):
                return inspect_ciphertext(file)
            return _keys_of_text(file.read(TEXT_BYTES_MAX))
    except OSError as error:
        raise CommandFailed(f"{path}: {error.strerror}") from None
    except RecursionError:
        raise CommandFailed(f"{path}: its JSON is nested too deeply") from None
    except ValueError as error:
        raise CommandFailed(f"{path}: {error}") from None


def _keys_of_text(content: bytes) -> tuple[CiphertextKey, ...]:
    if not content:
        raise ValueError("it is empty")
    encoded = base64_in(read_text(content, lenient=True))
    if not encoded.isascii():
        return inspect_ciphertext(content)  # For its error, which suits a binary file.
    is_cut = len(content) == TEXT_BYTES_MAX
    return inspect_ciphertext(encoded[: len(encoded) // 4 * 4] if is_cut else encoded)
