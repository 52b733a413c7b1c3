"""`keycluster key rotations`, `disable-material` and `enable-material`: a key's materials and their states."""

import argparse
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Final

import keycluster
from keycluster.cli.common.arguments import RECENT_USE, material_id
from keycluster.cli.common.key_names import with_key
from keycluster.cli.common.output import CommandFailed, Output, when
lazy from keycluster import KeyClient
lazy from keycluster.cluster.wire.key_materials import KeyMaterial, ListKeyMaterialsResponse
lazy from keycluster.cluster.wire.operations import GetKeyRotationStatusResponse

DISABLED_CURRENT_TEXT: Final = "the current material is disabled, so the key encrypts nothing until it is rotated"


def add_to(add: Callable[..., argparse.ArgumentParser]) -> None:
    """`add` adds a command that takes a key."""
    add("rotations", "show a key's rotation status, and each material's state and last use", _rotations)
    example = "alias/app " + "0123456789abcdef" * 4
    disable = add(
        "disable-material",
        "stop decrypting with a key's old material in this region; nothing is destroyed",
        _disable,
        destructive=True,
        examples=[f"{example} --dry-run"],
    )
    enable = add("enable-material", "decrypt with a key's disabled material again", _enable, examples=[example])
    for parser in (disable, enable):
        parser.add_argument(
            "material", type=material_id, metavar="ID", help="the material's id, from `keycluster key rotations`"
        )
    # Unlike the risks of a secret's place, this one differs for each material, so no variable accepts it.
    disable.add_argument(
        "--accept-risk",
        dest="accepted_use",
        choices=[RECENT_USE],
        metavar="RISK",
        help=f"{RECENT_USE}: disable the material even if it was used, or may have been, in the last 7 days",
    )


def _disable(options: argparse.Namespace, output: Output) -> None:
    async def act(client: KeyClient, key: str) -> Any:
        try:
            return await client.disable_key_material(
                key_id=key,
                key_material_id=options.material,
                # A dry run lists that risk, so that it can be accepted afterwards.
                accept_recent_use=options.accepted_use == RECENT_USE or options.dry_run or None,
            )
        except keycluster.errors.ConflictException as refusal:
            hint = f"--dry-run names its callers. To disable it anyway, add --accept-risk {RECENT_USE}"
            raise CommandFailed(refusal.message, code=refusal.code, hint=hint) from None

    answer, name = with_key(options, act)
    output.result(answer, lines=[f"material {options.material} of {name} is disabled in this region"])


def _enable(options: argparse.Namespace, output: Output) -> None:
    answer, name = with_key(
        options, lambda client, key: client.enable_key_material(key_id=key, key_material_id=options.material)
    )
    output.result(answer, lines=[f"material {options.material} of {name} is enabled in this region"])


def _rotations(options: argparse.Namespace, output: Output) -> None:
    async def act(client: KeyClient, key: str) -> tuple[Any, Any, ListKeyMaterialsResponse]:
        status, rotations, listed = None, [], await client.list_key_materials(key_id=key)
        with suppress(keycluster.errors.UnsupportedOperationException):  # AWS's operations exclude custom key stores.
            status = await client.get_key_rotation_status(key_id=key)
            pages = client.paginate(client.list_key_rotations, key_id=key, include_key_material="ALL_KEY_MATERIAL")
            rotations = [rotation async for page in pages for rotation in page.rotations]
        return status, rotations, listed

    (status, rotations, listed), _ = with_key(options, act)
    if not output.json:
        print(*_status_lines(status), *_material_notes(listed), sep="\n")
    materials = listed.materials
    columns = ["DATE", "TYPE", "MATERIAL", "STATE"]
    rows = [_row(one) for one in materials]
    if any(one.import_state for one in materials):
        columns += ["IMPORT", "EXPIRES", "DESCRIPTION"]
        for row, one in zip(rows, materials, strict=True):
            row += [one.import_state or "-", when(one.valid_to), one.key_material_description or "-"]
    columns += ["DISABLED", "LAST USE"]
    for row, material in zip(rows, materials, strict=True):
        row.extend(_use_cells(material))
    value = {"Status": status, "Rotations": rotations, "Materials": materials, "UntrackedUntil": listed.untracked_until}
    output.table(columns, rows, value=value)


def _status_lines(status: GetKeyRotationStatusResponse | None) -> Iterator[str]:
    days = status.rotation_period_in_days if status and status.key_rotation_enabled else None
    yield f"automatic rotation: {f'every {days} days' if days else 'off'}"
    if status and (started := status.on_demand_rotation_start_date):
        yield f"a rotation is unfinished since {when(started)}: the old material still encrypts"


def _material_notes(listed: ListKeyMaterialsResponse) -> Iterator[str]:
    if has_disabled_current(listed):
        yield DISABLED_CURRENT_TEXT
    if listed.untracked_until is not None:
        yield f"uses before {when(listed.untracked_until)} may be missing"


def has_disabled_current(listed: ListKeyMaterialsResponse) -> bool:
    return any(one.key_material_state == "CURRENT" and one.disabled_date is not None for one in listed.materials)


def _row(one: KeyMaterial) -> list[str]:
    return [
        when(one.rotation_date),
        one.rotation_type or "-",
        one.key_material_id or "-",
        one.key_material_state or "-",
    ]


def _use_cells(material: KeyMaterial) -> list[str]:
    use = material.last_use
    disabled = when(material.disabled_date) + ", by an operator" * material.disabled_by_operator
    return [disabled, f"{when(use.timestamp)}, {use.operation}" if use else "-"]
