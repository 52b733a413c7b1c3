"""The commands on imported key material: `keycluster key import` and `key delete-material`."""

import argparse
import re
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from keycluster.cli.common.arguments import moment_of
from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.key_kinds import EXTERNAL, one_of
from keycluster.cli.common.key_names import KEY_HELP, with_key
from keycluster.cli.common.output import CommandFailed, Output, when
from keycluster.cli.common.text_files import read_bytes
from keycluster.cluster.key_specs import KEY_SPECS
lazy from keycluster import KeyClient
lazy from keycluster.client.key_material import NEW_MATERIAL, BadMaterial, import_material, material_of
lazy from keycluster.cluster.wire.errors import IncorrectKeyMaterialException
lazy from keycluster.cluster.wire.operations import ImportKeyMaterialResponse, KeyMetadata
lazy from keycluster.reports.kept_settings import material_expiry

FILE_BYTES_MAX: Final = 65_536  # An RSA-4096 key in PEM is 3,300 bytes, and may come with certificates.
WRAPPING_KEY_SPECS: Final = ("RSA_2048", "RSA_3072", "RSA_4096")
NEVER: Final = "never"


def add_to(key_commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = region_command(
        key_commands,
        "import",
        "import key material into a key with origin EXTERNAL",
        _import,
        description="Wraps a secret or a private key on this machine, and imports it into a key that was created "
        "with --origin external. The key is permanently bound to this material. Keep a copy: if the material expires "
        "or is deleted, the key works again only once the same material is imported. To rotate a symmetric key, "
        "import more material with --new, and run `keycluster key rotate`. It needs kms:DescribeKey, "
        "kms:GetParametersForImport and kms:ImportKeyMaterial.",
    )
    parser.add_argument("key", metavar="KEY", help=KEY_HELP)
    parser.add_argument(
        "file",
        type=Path,
        metavar="FILE",
        help="the key material: a secret's bytes, or an unencrypted private key in PEM, DER or OpenSSH's format, or as "
        "a raw scalar or Ed25519 seed",
    )
    parser.add_argument(
        "--encoding",
        type=str.lower,
        choices=["raw", "hex", "base64"],
        help="the encoding of FILE; required if it is text other than PEM",
    )
    parser.add_argument(
        "--expires",
        type=_expiry,
        metavar="WHEN",
        help="required: when the material expires, as a number of days such as 90d, or a date or time in UTC, at most "
        "365 days ahead; or `never`",
    )
    parser.add_argument(
        "--new",
        action="store_true",
        help="add new material to a symmetric key; it encrypts only after `keycluster key rotate`",
    )
    parser.add_argument(
        "--description", metavar="TEXT", help="a description of a symmetric key's material (default: keep it)"
    )
    parser.add_argument(
        "--wrapping-key-spec",
        type=one_of(WRAPPING_KEY_SPECS),
        default="RSA_4096",
        metavar="SPEC",
        help=f"the spec of the wrapping key: {', '.join(WRAPPING_KEY_SPECS)} (default: RSA_4096)",
    )
    parser = region_command(
        key_commands,
        "delete-material",
        "delete imported key material; the key is unusable until it is reimported",
        _delete_material,
        destructive=True,
    )
    parser.add_argument("key", metavar="KEY", help=KEY_HELP)
    parser.add_argument(
        "--material",
        metavar="ID",
        help="the material's id, from `keycluster key rotations` (default: the current material). Deleting material "
        "that is pending rotation leaves the key usable",
    )


def _expiry(text: str) -> datetime | str:
    if text == NEVER:
        return text
    if days := re.fullmatch(r"([0-9]{1,5})d", text):
        return datetime.now(UTC).replace(microsecond=0) + timedelta(days=int(days[1]))
    try:
        return moment_of(text)
    except argparse.ArgumentTypeError as error:
        raise argparse.ArgumentTypeError(f"{error}; or a number of days, such as 90d; or {NEVER}") from None


def _import(options: argparse.Namespace, output: Output) -> None:
    content = read_bytes(options.file, "key material", bytes_max=FILE_BYTES_MAX)
    expires = material_expiry(options.expires, never=NEVER)
    valid_to = None if isinstance(expires, str) else expires.timestamp()

    async def act(client: KeyClient) -> tuple[ImportKeyMaterialResponse, KeyMetadata]:
        key = (await client.describe_key(key_id=options.key)).key_metadata
        if key.origin != EXTERNAL:
            hint = "`keycluster key create --origin external` creates a key for imported material"
            raise CommandFailed(f"{options.key} has material of its own: its origin is {key.origin}", hint=hint)
        if key.key_spec not in KEY_SPECS:
            raise CommandFailed(f"{options.key} is a key of {key.key_spec}, which this release doesn't know")
        try:
            imported = await import_material(
                client,
                key.arn or key.key_id,
                material_of(content, KEY_SPECS[key.key_spec], options.encoding),
                valid_to=valid_to,
                is_new=options.new,
                description=options.description,
                wrapping_key_spec=options.wrapping_key_spec,
            )
        except BadMaterial as error:
            raise CommandFailed(str(error), hint=error.hint) from None
        except IncorrectKeyMaterialException as error:
            if NEW_MATERIAL not in error.message:
                raise
            hint = "check the file, or add --new to import new material for a rotation"
            raise CommandFailed(f"{error.code}: {options.key} has never had this material", hint=hint) from None
        return imported, (await client.describe_key(key_id=key.arn)).key_metadata

    answer, key = with_client(options, act)
    ending = "doesn't expire" if valid_to is None else f"expires at {when(valid_to)}"
    if answer.key_material_id == key.current_key_material_id:
        lines = [f"{options.key} has its material, which {ending}"]
    else:
        lines = [f"{options.key} has material {answer.key_material_id}, which {ending}"]
        if options.new:
            lines.append(f"it encrypts after `keycluster key rotate {options.key}`")
    if key.key_state == "PendingImport":
        lines.append(f"the key still lacks other material: see `keycluster key rotations {options.key}`")
    output.result(answer, lines=lines)


def _delete_material(options: argparse.Namespace, output: Output) -> None:
    answer, name = with_key(
        options, lambda client, key: client.delete_imported_key_material(key_id=key, key_material_id=options.material)
    )
    if options.material is None:
        output.result(answer, lines=[f"{name} is unusable until you import the same material again"])
    else:
        output.result(answer, lines=[f"material {options.material} of {name} is deleted"])
