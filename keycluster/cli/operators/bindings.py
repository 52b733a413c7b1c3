"""`keycluster operator bind` and `unbind`."""

import argparse
import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from keycluster.cli.common.account_names import account_id_of
from keycluster.cli.common.arguments import pair
from keycluster.cli.common.connection import with_client
from keycluster.cli.common.output import CommandFailed, Output, printable
from keycluster.reports.listings import all_issuers
lazy from keycluster import KeyClient
lazy from keycluster.client.errors import KeyclusterError
lazy from keycluster.cluster.wire.admin import BINDING_NAME, Issuer, OperatorBinding
lazy from keycluster.reports.command_lines import command
lazy from keycluster.reports.impacts.operators import described

WORKLOAD_AUDIENCE: Final = "sts.amazonaws.com"
"""It is never a default, because a cluster's pods and other parties' jobs can all get tokens for it."""
NO_QUORUM: Final = "the scope custody acts as daily until the region has a quorum: `keycluster region quorum set`"


def binding_name(text: str) -> str:
    if re.fullmatch(BINDING_NAME, text) is None:
        raise argparse.ArgumentTypeError(
            "expected up to 64 of a-z, 0-9, '.', '_' and '-', with a letter or digit first"
        )
    return text


def bind(options: argparse.Namespace, output: Output) -> None:
    if (options.scope == "accounts") != (options.accounts_max is not None):
        raise CommandFailed("--scope accounts and --accounts-max need each other", status=2)
    claim, value = ("groups", options.group) if options.claim is None else pair(options.claim)

    async def act(client: KeyClient) -> tuple[OperatorBinding, bool]:
        issuer = _issuer(await all_issuers(client), options.issuer, options.audience)
        lacks_quorum = False
        if options.scope == "custody":
            with suppress(KeyclusterError):  # The next call reports it.
                lacks_quorum = not (await client.describe_custody()).threshold
        made = await client.bind_operator(
            name=options.name,
            issuer=issuer.url,
            audience=_audience(issuer) if options.audience is None else options.audience,
            claim_name=claim,
            claim_value=value,
            scope=options.scope,
            account=None if options.account is None else await account_id_of(client, options.account),
            accounts_max=options.accounts_max,
        )
        return made.binding, lacks_quorum

    binding, lacks_quorum = with_client(options, act)
    output.result({"Binding": binding, "ActsAsDaily": lacks_quorum}, lines=[printable(described(binding))])
    if lacks_quorum and not output.json:
        print(f"note: {NO_QUORUM}", file=sys.stderr)


def _issuer(issuers: Sequence[Issuer], url: str | None, audience: str | None) -> Issuer:
    if url is not None:
        fitting = [one for one in issuers if one.url == url]
    else:
        fitting = [one for one in issuers if (audience in one.audiences if audience else _client_ids(one))]
    if len(fitting) == 1:
        return fitting[0]
    if url is None and issuers:
        raise CommandFailed(f"give --issuer: the region has {', '.join(one.url for one in fitting or issuers)}")
    register = command("iam issuer register", url or "URL", audience=audience or "CLIENT_ID")
    raise CommandFailed(f"the region has no issuer {url or 'yet'}", hint=f"register it: {register}")


def _client_ids(issuer: Issuer) -> list[str]:
    return [audience for audience in issuer.audiences if audience != WORKLOAD_AUDIENCE]


def _audience(issuer: Issuer) -> str:
    if len(client_ids := _client_ids(issuer)) != 1:
        known = f"{issuer.url} is registered for {', '.join(issuer.audiences)}"
        raise CommandFailed(f"give --audience, the client id at the provider: {known}")
    return client_ids[0]


def unbind(options: argparse.Namespace, output: Output) -> None:
    with_client(options, lambda client: client.unbind_operator(name=options.name))
    output.result({"Name": options.name}, lines=[f"binding {options.name} is removed, and its sessions have ended"])
