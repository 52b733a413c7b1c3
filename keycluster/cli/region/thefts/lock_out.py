"""`theft lock-out`: ends all credentials in one write, and then deactivates the exposed access keys."""

import argparse
from contextlib import suppress
from dataclasses import replace

from keycluster import Credentials, Endpoints, KeyClient
from keycluster.cli.common.completeness import bulk_change
from keycluster.cli.common.connection import client_for, endpoints_file, read_region, run_calls, with_client
from keycluster.cli.common.new_credentials import EndpointsTemplate, NewCredentials, save_new
from keycluster.cli.common.output import CommandFailed, Output, when
from keycluster.cli.common.own_scope import own_key_id
from keycluster.cli.common.secret_delivery import uninterrupted
from keycluster.cli.region.thefts.bulk import Refusals, for_each, require_none_left
from keycluster.cli.region.thefts.selection import declared_theft
from keycluster.client import errors
from keycluster.cluster.wire.admin import Theft, TheftItemKind
from keycluster.reports.impacts.accounts import counted
from keycluster.reports.listings import all_access_keys
from keycluster.reports.theft_items import theft_items


def lock_out(options: argparse.Namespace, output: Output) -> None:
    def tell(line: str) -> None:
        """Prints at once, because a later step may fail."""
        if not output.json:
            print(line, flush=True)

    own = read_region(endpoints_file(options), options.region)
    saved = _saved_earlier(own, options)
    theft = _theft(saved or own, options)
    is_due = theft.locked_out is None or options.again
    if is_due and options.save and saved is None:
        saved = _with_new_key(own, options)
    value: dict[str, object] = {"LockedOutNow": is_due}
    if saved is not None:
        tell(f"your new access key is {saved.credentials.access_key_id}. Use {options.save} from now on")
        value |= {"AccessKeyId": saved.credentials.access_key_id, "Endpoints": str(options.save)}
    if is_due:
        _end_credentials(saved or own, options)
        tell("all earlier sessions and access keys have ended")
    else:
        tell(f"the lock-out was at {when(theft.locked_out)}, and isn't repeated without --again")
    count, refusals = _deactivate(saved or own, options, output)
    lines = [
        f"deactivated {counted(count, 'exposed access key')}",
        "next: keycluster theft replace-roots --save-to DIR",
    ]
    output.result(value | {"Deactivated": count}, lines=lines)
    require_none_left(refusals, "some access keys aren't deactivated", hint="the lock-out has stopped them anyway")


def _theft(endpoints: Endpoints, options: argparse.Namespace) -> Theft:
    async def ask() -> Theft:
        async with client_for(endpoints, options.timeout) as client:
            return await declared_theft(client)

    return run_calls(ask)


def _saved_earlier(own: Endpoints, options: argparse.Namespace) -> Endpoints | None:
    """Lets an interrupted command be repeated unchanged, although it may have ended the caller's own key.

    Only the file's key is taken, so that another region's file can't redirect the lock-out.
    """
    if options.save and options.save.is_file() and not options.again:
        with suppress(CommandFailed):
            key = read_region(options.save, own.region).credentials
            saved = replace(own, credentials=Credentials(key.access_key_id, key.secret_access_key))
            if key.access_key_id and _theft(saved, options):
                return saved
    return None


def _with_new_key(own: Endpoints, options: argparse.Namespace) -> Endpoints:
    """The key is on disk before the lock-out, so that no failure leaves the region without an operator."""

    async def create(client: KeyClient) -> NewCredentials:
        accounts = {key.access_key_id: key.account for key in await all_access_keys(client)}
        if (account := accounts.get(own_key_id(client))) is None:
            raise CommandFailed("you have signed on, so you need no new access key", hint="leave out --save", status=2)
        return NewCredentials.of_root(await client.create_access_key(account=account, operator=True))

    template = EndpointsTemplate(options, options.save.parent)
    with uninterrupted():
        made = save_new(options.save, options, lambda: with_client(options, create), template.render)
    return replace(own, credentials=Credentials(made.access_key_id, made.secret_access_key))


def _end_credentials(endpoints: Endpoints, options: argparse.Namespace) -> None:
    async def call() -> bool:
        async with client_for(endpoints, options.timeout) as client:
            try:
                return (await client.lock_out()).is_final
            except errors.ConflictException as error:
                hint = "nobody was locked out: give --save with a new file, or sign on with `keycluster login`"
                raise CommandFailed(error.message, code=error.code, hint=hint) from None

    if not run_calls(call):
        hint = "once `keycluster status` no longer lists that node, run the command again"
        if options.save:
            hint += f", with --endpoints {options.save} and another file for --save"
        raise CommandFailed("the lock-out must be repeated: a stolen node still gets the new credentials", hint=hint)


def _deactivate(endpoints: Endpoints, options: argparse.Namespace, output: Output) -> tuple[int, Refusals]:
    async def act() -> Refusals:
        async with client_for(endpoints, options.timeout) as client:

            async def deactivate(key: str) -> None:
                with suppress(errors.NotFoundException):  # Its owner has deleted it meanwhile.
                    await client.deactivate_access_key(access_key_id=key)

            keys = [item.subject for item in await theft_items(client, TheftItemKind.ACCESS_KEY) if item.subject]
            return await for_each(keys, deactivate, work="deactivate access key", change=change, output=output)

    try:
        with bulk_change() as change:
            refusals = run_calls(act)
    except CommandFailed as failure:
        failure.hint = "the lock-out is done. Run the command again, without --again"
        raise
    return len(change.done), refusals
