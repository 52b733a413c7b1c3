"""`keycluster iam access-key …` and `iam whoami`."""

import argparse
from typing import Any

from keycluster.cli.access.iam_holders import OptionalLists
from keycluster.cli.access.iam_identities import user_access_keys
from keycluster.cli.common.connection import with_client
from keycluster.cli.common.new_credentials import NewCredentials, hand_over
from keycluster.cli.common.output import Output, when
lazy from keycluster import KeyClient


def whoami(options: argparse.Namespace, output: Output) -> None:
    answer = with_client(options, lambda client: client.sts.get_caller_identity())
    output.result(answer, lines=[answer.arn])


def create_access_key(options: argparse.Namespace, output: Output) -> None:
    def create() -> NewCredentials:
        answer = with_client(options, lambda client: client.iam.create_access_key(user_name=options.user))
        return NewCredentials.of_user(answer)

    hand_over(options, output, create)


def list_access_keys(options: argparse.Namespace, output: Output) -> None:
    lists = OptionalLists()

    async def act(client: KeyClient) -> tuple[list[Any], dict[str, Any]]:
        keys = await user_access_keys(client, options.user)
        return keys, dict(await lists.read("AccessKeyLastUsed", _last_uses(client, keys)))

    keys, uses = with_client(options, act)
    rows = [
        [key.access_key_id, key.user_name, key.status, when(key.create_date), _use(uses.get(key.access_key_id))]
        for key in keys
    ]
    value = {"AccessKeyMetadata": keys, "AccessKeyLastUsed": uses}
    lists.report(output, ["ACCESS KEY", "USER", "STATE", "CREATED", "LAST USED"], rows, value)


async def _last_uses(client: KeyClient, keys: list[Any]) -> list[tuple[str, Any]]:
    names = [key.access_key_id for key in keys]
    return [
        (name, (await client.iam.get_access_key_last_used(access_key_id=name)).access_key_last_used) for name in names
    ]


def _use(use: Any) -> str:
    if use is None:
        return "?"
    return "-" if use.last_used_date is None else f"{when(use.last_used_date)}, {use.service_name}"


def activate_access_key(options: argparse.Namespace, output: Output) -> None:
    _set_status(options, output, "Active", "works again")


def deactivate_access_key(options: argparse.Namespace, output: Output) -> None:
    _set_status(options, output, "Inactive", "is deactivated")


def _set_status(options: argparse.Namespace, output: Output, status: str, done: str) -> None:
    with_client(
        options,
        lambda client: client.iam.update_access_key(
            access_key_id=options.access_key_id, status=status, user_name=options.user
        ),
    )
    output.result({"AccessKeyId": options.access_key_id, "Status": status}, lines=[f"{options.access_key_id} {done}"])


def delete_access_key(options: argparse.Namespace, output: Output) -> None:
    with_client(
        options,
        lambda client: client.iam.delete_access_key(access_key_id=options.access_key_id, user_name=options.user),
    )
    output.result({"AccessKeyId": options.access_key_id}, lines=[f"{options.access_key_id} is deleted"])
