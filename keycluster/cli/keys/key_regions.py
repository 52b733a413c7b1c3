"""The commands on multi-Region keys: `keycluster key replicate`, `set-primary`, `promote` and `drop-replica`."""

import argparse
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import keycluster
from keycluster.cli.common.arguments import pair
from keycluster.cli.common.connection import with_client
from keycluster.cli.common.key_names import with_key
from keycluster.cli.common.output import CommandFailed, Output
from keycluster.cli.common.policy_documents import read_document, warn_of_unknown_keys

if TYPE_CHECKING:
    from keycluster import KeyClient
    from keycluster.cluster.wire.admin import RelatedKeyEntry

CONCURRENT_CALLS: Final = 16
_KEY_HELP: Final = "the key's id (mrk-…) or ARN, in any account"


def add_to(add_command: Callable[..., argparse.ArgumentParser]) -> None:
    replicate = add_command("replicate", "create a replica of a multi-Region key in a linked region", _replicate)
    replicate.add_argument("replica_region", metavar="REGION", help="the replica's region")
    replicate.add_argument("--description", help="the replica's description")
    replicate.add_argument("--tag", action="append", default=[], metavar="KEY=VALUE", help="add a tag (repeatable)")
    replicate.add_argument(
        "--policy", type=Path, metavar="FILE", help="the replica's key policy (default: a policy that delegates to IAM)"
    )
    set_primary = add_command("set-primary", "make a replica the primary, from the primary's region", _set_primary)
    set_primary.add_argument("primary_region", metavar="REGION", help="the replica's region")
    promote = add_command(
        "promote",
        "make this region's replica the primary, after the primary's region is lost (operator)",
        _promote,
        key=False,
    )
    which = promote.add_mutually_exclusive_group(required=True)
    which.add_argument("key_id", nargs="?", metavar="KEY", help=_KEY_HELP)
    which.add_argument("--all-from", metavar="REGION", help="promote every replica whose primary is in this region")
    drop = add_command(
        "drop-replica", "remove a lost region from the primary in this region (operator)", _drop_replica, key=False
    )
    drop.add_argument("replica_region", metavar="REGION", help="the lost region")
    which = drop.add_mutually_exclusive_group(required=True)
    which.add_argument("--key", dest="key_id", metavar="KEY", help=_KEY_HELP)
    which.add_argument("--all", action="store_true", help="remove it from every primary in this region")


def _replicate(options: argparse.Namespace, output: Output) -> None:
    tags = tuple(keycluster.Tag(tag_key=name, tag_value=value) for name, value in map(pair, options.tag))
    policy = None if options.policy is None else read_document(options.policy)
    response, _ = with_key(
        options,
        lambda client, key: client.replicate_key(
            key_id=key,
            replica_region=options.replica_region,
            description=options.description,
            policy=policy,
            tags=tags or None,
        ),
    )
    if policy is not None:
        warn_of_unknown_keys(policy, "KEY")
    replica = response.replica_key_metadata
    output.result(response, lines=[(replica and replica.arn) or ""])


def _set_primary(options: argparse.Namespace, output: Output) -> None:
    region = options.primary_region
    response, name = with_key(
        options, lambda client, key: client.update_primary_region(key_id=key, primary_region=region)
    )
    output.result(response, lines=[f"the primary of {name} moves to {region}"])


def _promote(options: argparse.Namespace, output: Output) -> None:
    async def act(client: "KeyClient") -> _Results:
        related = [] if options.key_id else await _related_keys(client, options.all_from)
        key_ids = [key.key_id for key in related if key.primary_region == options.all_from]
        return await _for_each(options, key_ids, lambda key_id: client.promote_replica(key_id=key_id))

    promoted, failures = with_client(options, act)
    lines = [f"{response.key_id} is the primary" for response in promoted] or ["no key was promoted"]
    for region in sorted({region for response in promoted for region in response.unlinked_regions}):
        lines.append(f"rotation waits for {region}: link that region, or run `keycluster key drop-replica {region}`")
    _report(output, promoted, failures, lines)


def _drop_replica(options: argparse.Namespace, output: Output) -> None:
    region = options.replica_region

    async def act(client: "KeyClient") -> _Results:
        related = [] if options.key_id else await _related_keys(client, region)
        here = (await client.node_status()).region
        key_ids = [key.key_id for key in related if key.primary_region == here]
        return await _for_each(
            options, key_ids, lambda key_id: client.drop_replica(key_id=key_id, replica_region=region)
        )

    dropped, failures = with_client(options, act)
    lines = [f"{response.key_id} has no replica in {region}" for response in dropped]
    _report(output, dropped, failures, lines or [f"no replica in {region} was dropped"])


_Results = tuple[list[Any], dict[str, str]]
"""The responses, and the error for each key id that failed."""


async def _related_keys(client: "KeyClient", region: str) -> "list[RelatedKeyEntry]":
    pages = client.paginate(client.list_related_keys, related_region=region, limit=1000)
    return [key async for page in pages for key in page.keys]


async def _for_each(options: argparse.Namespace, key_ids: list[str], call: Callable[[str], Awaitable[Any]]) -> _Results:
    """Calls `call` for the key in the options, or else for all of `key_ids`. One failure doesn't stop the others."""
    import trio

    if options.key_id:
        return [await call(options.key_id.rpartition("/")[2])], {}
    responses: dict[str, Any] = {}
    failures: dict[str, str] = {}
    left = iter(key_ids)

    async def work() -> None:
        for key_id in left:
            try:
                responses[key_id] = await call(key_id)
            except keycluster.errors.KeyclusterError as error:
                failures[key_id] = str(error)

    async with trio.open_nursery() as nursery:
        for _ in range(CONCURRENT_CALLS):
            nursery.start_soon(work)
    return [responses[key_id] for key_id in sorted(responses)], failures


def _report(output: Output, responses: list[Any], failures: dict[str, str], lines: list[str]) -> None:
    failed = [f"{key_id} failed: {error}" for key_id, error in sorted(failures.items())]
    output.result({"Keys": responses, "Failures": failures}, lines=lines + failed)
    if failures:
        raise CommandFailed(f"{len(failures):,} of the keys failed", hint="it is safe to run the command again")
