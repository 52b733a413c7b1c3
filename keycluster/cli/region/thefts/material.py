"""`theft disable-material` and `theft enable-material`, for many accounts under one permit."""

import argparse

from keycluster import KeyClient
from keycluster.cli.common.completeness import bulk_change
from keycluster.cli.common.connection import with_client
from keycluster.cli.common.output import Output
from keycluster.cli.region.thefts.bulk import for_each, require_none_left
from keycluster.cli.region.thefts.selection import chosen_accounts, declared_theft
from keycluster.cluster.wire.admin import BulkChange, TheftItemKind
from keycluster.reports.impacts.accounts import counted
from keycluster.reports.theft_items import open_subjects, recently_used_keys, theft_items


def disable(options: argparse.Namespace, output: Output) -> None:
    changed: dict[str, tuple[str, ...]] = {}

    async def act(client: KeyClient) -> dict[str, object]:
        async def disable_one(key: str) -> None:
            changed[key] = (await client.disable_exposed_material(key_id=key)).key_material_ids

        await declared_theft(client)
        accounts = await chosen_accounts(client, options)
        items = await theft_items(client, TheftItemKind.MATERIAL, accounts=accounts)
        skipped = () if options.accepted_use else recently_used_keys(items)
        left: dict[str, object] = dict.fromkeys(skipped, "its exposed material was used lately")
        if keys := [key for key in open_subjects(items) if key not in left]:
            await client.permit_bulk_change(
                change=BulkChange.DISABLE_MATERIAL,
                accounts=accounts,
                includes_recently_used=bool(options.accepted_use) or None,
            )
            left |= await for_each(keys, disable_one, work="disable material of key", change=change, output=output)
        return left

    with bulk_change() as change:
        left = with_client(options, act)
    _print_changes("disabled", changed, output)
    hint = "have the owners re-encrypt their data. --accept-risk recent-use disables material that was used lately"
    require_none_left(left, "some exposed material still decrypts", hint=hint)


def enable(options: argparse.Namespace, output: Output) -> None:
    changed: dict[str, tuple[str, ...]] = {}

    async def act(client: KeyClient) -> dict[str, object]:
        async def enable_one(key: str) -> None:
            changed[key] = (await client.enable_exposed_material(key_id=key)).key_material_ids

        await declared_theft(client)
        accounts = await chosen_accounts(client, options)
        items = await theft_items(client, TheftItemKind.MATERIAL, accounts=accounts, includes_done=True)
        keys = list(dict.fromkeys(item.subject for item in items if item.subject and item.is_disabled_by_operator))
        if not keys:
            return {}
        await client.permit_bulk_change(change=BulkChange.ENABLE_MATERIAL, accounts=accounts)
        return dict(await for_each(keys, enable_one, work="enable material of key", change=change, output=output))

    with bulk_change() as change:
        left = with_client(options, act)
    _print_changes("enabled", changed, output)
    require_none_left(left, "some material is still disabled", hint="it is safe to run the command again")


def _print_changes(verb: str, changed: dict[str, tuple[str, ...]], output: Output) -> None:
    keys = [{"KeyId": key, "KeyMaterialIds": materials} for key, materials in sorted(changed.items()) if materials]
    count = sum(map(len, changed.values()))
    output.result({"Keys": keys}, lines=[f"{verb} {counted(count, 'material')} of {counted(len(keys), 'key')}"])
