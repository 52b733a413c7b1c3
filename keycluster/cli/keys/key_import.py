"""The commands on imported key material: `keycluster key import` and `key delete-material`."""

import argparse
import re
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Final

from keycluster.cli.common.arguments import moment_of
from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.key_kinds import EXTERNAL, one_of
from keycluster.cli.common.key_names import KEY_HELP, with_key
from keycluster.cli.common.output import CommandFailed, Output, when
from keycluster.cli.common.text_files import read_bytes
from keycluster.cluster.key_specs import KEY_SPECS

if TYPE_CHECKING:
    from keycluster import KeyClient
    from keycluster.cluster.wire.operations import ImportKeyMaterialResponse

FILE_BYTES_MAX: Final = 65_536  # An RSA-4096 key in PEM is 3,300 bytes, and may come with certificates.
WRAPPING_KEY_SPECS: Final = ("RSA_2048", "RSA_3072", "RSA_4096")


def add_to(key_commands: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    parser = region_command(
        key_commands,
        "import",
        "import key material into a key with origin EXTERNAL",
        _import,
        description="Wraps a secret or a private key on this machine, and imports it into a key that was created "
        "with --origin external. The key is permanently bound to this material. Keep a copy: if the material expires "
        "or is deleted, only the same material can be imported again.",
    )
    parser.add_argument("key", metavar="KEY", help=KEY_HELP)
    parser.add_argument(
        "file",
        type=Path,
        metavar="FILE",
        help="the key material: a secret's bytes, or a private key as PEM, DER or a raw elliptic-curve secret",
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
        help="when the material expires: a number of days such as 90d, or a date or time in UTC; at most 365 days "
        "ahead (default: never)",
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
    )
    parser.add_argument("key", metavar="KEY", help=KEY_HELP)


def _expiry(text: str) -> datetime:
    if days := re.fullmatch(r"([0-9]{1,5})d", text):
        return datetime.now(UTC).replace(microsecond=0) + timedelta(days=int(days[1]))
    try:
        return moment_of(text)
    except argparse.ArgumentTypeError as error:
        raise argparse.ArgumentTypeError(f"{error}; or a number of days, such as 90d") from None


def _import(options: argparse.Namespace, output: Output) -> None:
    from keycluster.cli.keys.key_material import WRAPPING_ALGORITHM, material_of, wrap

    content = read_bytes(options.file, "key material", bytes_max=FILE_BYTES_MAX)
    valid_to = None if options.expires is None else options.expires.timestamp()

    async def act(client: "KeyClient") -> "ImportKeyMaterialResponse":
        key = (await client.describe_key(key_id=options.key)).key_metadata
        if key.origin != EXTERNAL:
            hint = "`keycluster key create --origin external` creates a key for imported material"
            raise CommandFailed(f"{options.key} has material of its own: its origin is {key.origin}", hint=hint)
        if key.key_spec not in KEY_SPECS:
            raise CommandFailed(f"{options.key} is a key of {key.key_spec}, which this release doesn't know")
        material = material_of(content, KEY_SPECS[key.key_spec], options.encoding)
        parameters = await client.get_parameters_for_import(
            key_id=key.arn, wrapping_algorithm=WRAPPING_ALGORITHM, wrapping_key_spec=options.wrapping_key_spec
        )
        return await client.import_key_material(
            key_id=key.arn,
            import_token=parameters.import_token,
            encrypted_key_material=wrap(material, parameters.public_key),
            expiration_model="KEY_MATERIAL_DOES_NOT_EXPIRE" if valid_to is None else "KEY_MATERIAL_EXPIRES",
            valid_to=valid_to,
        )

    answer = with_client(options, act)
    ending = "doesn't expire" if valid_to is None else f"expires at {when(valid_to)}"
    output.result(answer, lines=[f"{options.key} has its material, which {ending}"])


def _delete_material(options: argparse.Namespace, output: Output) -> None:
    answer, name = with_key(options, lambda client, key: client.delete_imported_key_material(key_id=key))
    output.result(answer, lines=[f"{name} has no material until the same is imported again"])
