"""`keycluster account quota`: one account's quotas and rate limit, or the rate limit of all accounts."""

import argparse

from keycluster.cli.common.account_names import ACCOUNT_HELP, account_id_of
from keycluster.cli.common.arguments import whole_number
from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.output import Output
lazy from keycluster import KeyClient
lazy from keycluster.cluster.wire.admin import RATE_LIMIT_MAX, AccountQuota


def add_quota(verbs: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    quota = region_command(verbs, "quota", "show or set an account's quotas and rate limit", _quota)
    whose = quota.add_mutually_exclusive_group(required=True)
    whose.add_argument("account", nargs="?", metavar="ACCOUNT", help=ACCOUNT_HELP)
    whose.add_argument(
        "--all-accounts",
        action="store_true",
        help="set the rate limit of each account that has none of its own, including future accounts",
    )
    quota.add_argument("--keys", type=int, metavar="N", help="maximum number of keys")
    quota.add_argument("--aliases", type=int, metavar="N", help="maximum number of aliases per key")
    quota.add_argument(
        "--bytes", type=int, metavar="N", help="maximum total size of the keys' descriptions, policies and tags"
    )
    quota.add_argument(
        "--calls-per-second",
        type=_rate,
        metavar="N",
        help="limit the cryptographic calls with the account's keys, whoever makes them. `none` removes the limit",
    )
    quota.set_defaults(usage_error=quota.error)


def _rate(text: str) -> int:
    if text.lower() == "none":
        return 0
    # 0 means "no limit" in the API, and somebody who types it may mean "no calls".
    if not 1 <= (rate := whole_number(text)) <= RATE_LIMIT_MAX:
        raise argparse.ArgumentTypeError(
            f"expected 1 to {RATE_LIMIT_MAX:,} or `none`. To stop all calls, use `keycluster account suspend`"
        )
    return rate


def _quota(options: argparse.Namespace, output: Output) -> None:
    has_sizes = not (options.keys is options.aliases is options.bytes is None)
    if options.all_accounts:
        if has_sizes or options.calls_per_second is None:
            options.usage_error("--all-accounts needs --calls-per-second, and sets no other quota")
        _set_default(options, output)
        return

    async def act(client: KeyClient) -> AccountQuota:
        account = await account_id_of(client, options.account)
        if not has_sizes and options.calls_per_second is None:
            return await client.describe_account(account=account, timeout=options.timeout)
        return await client.set_account_quota(
            account=account,
            keys_max=options.keys,
            aliases_max=options.aliases,
            bytes_max=options.bytes,
            calls_per_second=options.calls_per_second,
            timeout=options.timeout,
        )

    quota = with_client(options, act)
    rate = "no limit" if quota.calls_per_second is None else f"{quota.calls_per_second:,}"
    rows = [
        ["keys", f"{quota.keys:,}", f"{quota.keys_max:,}"],
        ["aliases of a key", "", f"{quota.aliases_max:,}"],
        ["bytes", f"{quota.bytes_used:,}", f"{quota.bytes_max:,}"],
        ["calls a second", "", rate + (", as for all accounts" if quota.has_default_rate_limit else "")],
    ]
    output.table(["", "HAS", "MOST"], rows, value=quota)


def _set_default(options: argparse.Namespace, output: Output) -> None:
    rate = options.calls_per_second
    with_client(options, lambda client: client.set_default_rate_limit(calls_per_second=rate, timeout=options.timeout))
    state = f"is limited to {rate:,} calls a second" if rate else "has no rate limit"
    output.result({"CallsPerSecond": rate or None}, lines=[f"each account {state}, unless it has a limit of its own"])
