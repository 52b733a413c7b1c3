"""`theft replace-roots`: gives each account's root a new access key, under one permit."""

import argparse
import tempfile
from pathlib import Path

from keycluster import KeyClient
from keycluster.cli.common.completeness import bulk_change
from keycluster.cli.common.connection import with_client
from keycluster.cli.common.file_kinds import FileKind
from keycluster.cli.common.files import written
from keycluster.cli.common.new_credentials import EndpointsTemplate, NewCredentials
from keycluster.cli.common.output import CommandFailed, Output, reason
from keycluster.cli.common.secret_delivery import uninterrupted
from keycluster.cli.common.secret_places import keep_private
from keycluster.cli.region.thefts.bulk import Refusals, for_each, require_none_left
from keycluster.cli.region.thefts.selection import chosen_accounts, declared_theft
from keycluster.client import errors
from keycluster.cluster.wire.admin import BulkChange, TheftItemKind
from keycluster.reports.impacts.accounts import counted
from keycluster.reports.theft_items import open_subjects, theft_items


def replace_roots(options: argparse.Namespace, output: Output) -> None:
    directory: Path = options.save_to
    template, saved = EndpointsTemplate(options, directory), list[dict[str, str]]()

    async def act(client: KeyClient) -> Refusals:
        async def replace_one(account: str) -> None:
            path = _file_of(account, directory)
            key = await _create_and_save(client, account, path, template)
            saved.append({"Account": account, "AccessKeyId": key, "Endpoints": str(path)})

        if (await declared_theft(client)).locked_out is None:
            raise CommandFailed("the thief would get the new keys too", hint="run `keycluster theft lock-out` first")
        chosen = await chosen_accounts(client, options)
        if not (accounts := open_subjects(await theft_items(client, TheftItemKind.ROOT, accounts=chosen))):
            return {}
        _prepare(directory, accounts)
        await client.permit_bulk_change(change=BulkChange.REPLACE_ROOTS, accounts=chosen)
        # One at a time, so that a killed process loses at most one secret.
        work = "replace the root's key of account"
        return await for_each(accounts, replace_one, work=work, change=change, output=output, in_flight=1)

    with bulk_change() as change, uninterrupted():
        refusals = with_client(options, act)
    line = f"wrote {counted(len(saved), 'endpoints file')} to {directory}. Hand each to its owner, then delete it"
    output.result({"Roots": saved}, lines=[line if saved or refusals else "no root needs a new access key"])
    require_none_left(refusals, "some roots have no new access key", hint="it is safe to run the command again")


def _file_of(account: str, directory: Path) -> Path:
    return directory / f"{account}.json"


def _prepare(directory: Path, accounts: list[str]) -> None:
    """Finds the directory's faults before the officers are asked. Raises CommandFailed or OSError."""
    for account in accounts:
        if (path := _file_of(account, directory)).exists():
            raise CommandFailed(f"{path} exists, although that root needs a new key", hint="choose another directory")
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.TemporaryFile(dir=directory) as probe:
        keep_private(probe.fileno(), f"a new file in {directory}")


async def _create_and_save(client: KeyClient, account: str, path: Path, template: EndpointsTemplate) -> str:
    """Returns the key's id. A key that can't be saved is deactivated."""
    key = ""
    by_hand = f"if `theft status` no longer lists that root, run `keycluster access-key create --account {account}`"
    try:
        with written(path, replaces=FileKind.EMPTY, is_secret=True, reserve=template.bytes_max) as file:
            made = await client.replace_root_key(account=account)
            key = made.access_key_id
            file.write(template.render(NewCredentials(made, key, made.secret_access_key, account=account)).encode())
    except errors.DeadlineExceeded as error:
        raise CommandFailed(f"account {account}: {error}", hint=by_hand) from None
    except (OSError, CommandFailed) as error:
        if not key:
            raise
        cause = reason(error) if isinstance(error, OSError) else error.message
        try:
            await client.deactivate_access_key(access_key_id=key)
        except errors.KeyclusterError as failure:
            message = f"{cause}; access key {key} wasn't saved and is STILL VALID: revoking it failed ({failure})"
            raise CommandFailed(message, hint=f"revoke it with `keycluster access-key deactivate {key}`") from None
        raise CommandFailed(f"{cause}; access key {key} wasn't saved and has been revoked", hint=by_hand) from None
    return key
