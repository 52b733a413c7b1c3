"""`keycluster key-store …`: custom key stores, whose keys live in a tenant's own HSM cluster."""

import argparse
from pathlib import Path
from typing import Final

lazy import anyio

from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.key_names import find_store, store_id_of
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import CommandFailed, Output, when
from keycluster.cli.common.text_files import read_text_file
lazy from keycluster import KeyClient
lazy from keycluster.cli.common.secret_input import read_secret
lazy from keycluster.cluster.wire.operations import CustomKeyStoresListEntry

POLL_SECONDS: Final = 0.1
CAUSES: Final = {
    "INVALID_CREDENTIALS": "the password is not kmsuser's: `key-store update --password` sets it",
    "USER_NOT_FOUND": "the HSM cluster has no kmsuser: `hsm service-user set kmsuser` creates it",
    "USER_LOCKED_OUT": "kmsuser is locked after wrong passwords: `hsm service-user set kmsuser` unlocks it",
    "USER_LOGGED_IN": "another client is logged in as kmsuser",
    "CLUSTER_NOT_FOUND": "the HSM cluster isn't registered: see `hsm register`",
    "INSUFFICIENT_CLOUDHSM_HSMS": "the HSM cluster's members respond, but none serves: see `hsm status`",
    "NETWORK_ERRORS": "no member responds at the known addresses: start one, or update them with `hsm register`",
}
"""Explanations of AWS's connection error codes."""


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    stores = noun(commands, "key-store")
    create = region_command(
        stores,
        "create",
        "create a store for a registered HSM cluster, and print its id",
        _create,
        examples=["payments --cluster cluster-abcdefghijk --trust-anchor tenant/ca.pem"],
    )
    create.add_argument("name", metavar="NAME", help="the store's name")
    create.add_argument("--cluster", required=True, metavar="ID", help="the id that `hsm register` printed")
    create.add_argument(
        "--trust-anchor", type=Path, required=True, metavar="FILE", help="ca.pem in the tenant directory"
    )
    create.add_argument(
        "--password-file",
        type=Path,
        metavar="FILE",
        help="read kmsuser's password from this file (default: prompt, or the first line of standard input)",
    )
    region_command(stores, "list", "list the account's custom key stores", _list)
    update = region_command(stores, "update", "rename a store, or change its password or cluster", _update)
    update.add_argument("--name", help="the new name")
    update.add_argument("--cluster", metavar="ID", help="the id of the new HSM cluster")
    password = update.add_mutually_exclusive_group()
    password.add_argument("--password", action="store_true", help="prompt for kmsuser's current password")
    password.add_argument(
        "--password-file", type=Path, metavar="FILE", help="read kmsuser's current password from this file"
    )
    for parser in (
        update,
        region_command(stores, "describe", "show a store and the state of its connection", _describe),
        region_command(stores, "connect", "connect a store to its HSM cluster, and wait for the result", _connect),
        region_command(
            stores,
            "disconnect",
            "disconnect a store: its keys stop working at every node",
            _disconnect,
            destructive=True,
        ),
        region_command(stores, "delete", "delete a disconnected store that has no keys", _delete, destructive=True),
    ):
        parser.add_argument("store", metavar="STORE", help="the store's name or id")


def _password(options: argparse.Namespace) -> str:
    return read_secret(options.password_file, "Password of kmsuser")


def _create(options: argparse.Namespace, output: Output) -> None:
    anchor, password = read_text_file(options.trust_anchor, "a certificate"), _password(options)
    created = with_client(
        options,
        lambda client: client.create_custom_key_store(
            custom_key_store_name=options.name,
            cloud_hsm_cluster_id=options.cluster,
            trust_anchor_certificate=anchor,
            key_store_password=password,
        ),
    )
    output.result(created, lines=[created.custom_key_store_id])


def _list(options: argparse.Namespace, output: Output) -> None:
    async def act(client: KeyClient) -> list[CustomKeyStoresListEntry]:
        pages = client.paginate(client.describe_custom_key_stores)
        return [store async for page in pages for store in page.custom_key_stores]

    stores = with_client(options, act)
    rows = [[s.custom_key_store_id, s.custom_key_store_name, s.cloud_hsm_cluster_id, _state(s)] for s in stores]
    output.table(["STORE", "NAME", "CLUSTER", "STATE"], rows, value={"CustomKeyStores": stores})


def _state(store: CustomKeyStoresListEntry) -> str:
    code = store.connection_error_code
    return store.connection_state if code is None else f"{store.connection_state} ({code})"


def _describe(options: argparse.Namespace, output: Output) -> None:
    store = with_client(options, lambda client: find_store(client, options.store))
    rows = [
        ["id", store.custom_key_store_id],
        ["name", store.custom_key_store_name],
        ["HSM cluster", store.cloud_hsm_cluster_id],
        ["created", when(store.creation_date)],
        ["state", _state(store)],
    ]
    if store.connection_error_code in CAUSES:
        rows.append(["cause", CAUSES[store.connection_error_code]])
    output.table(["", ""], rows, value=store)


def _connect(options: argparse.Namespace, output: Output) -> None:
    async def act(client: KeyClient) -> CustomKeyStoresListEntry:
        store = await find_store(client, options.store)
        store_id = store.custom_key_store_id
        if store.connection_state == "FAILED":  # AWS's API wants a disconnect before the next attempt.
            await client.disconnect_custom_key_store(custom_key_store_id=store_id)
        await client.connect_custom_key_store(custom_key_store_id=store_id)
        with anyio.move_on_after(options.timeout):
            while (store := await find_store(client, store_id)).connection_state == "CONNECTING":
                await anyio.sleep(POLL_SECONDS)
            return store
        raise CommandFailed(f"{options.store} is still connecting", hint="`keycluster key-store list` shows the result")

    store = with_client(options, act)
    if store.connection_state != "CONNECTED":
        raise CommandFailed(f"{options.store} is {_state(store)}", hint=CAUSES.get(store.connection_error_code or ""))
    output.result(store, lines=[f"{options.store} is connected"])


def _disconnect(options: argparse.Namespace, output: Output) -> None:
    async def act(client: KeyClient) -> object:
        return await client.disconnect_custom_key_store(custom_key_store_id=await store_id_of(client, options.store))

    output.result(with_client(options, act), lines=[f"{options.store} is disconnected: its keys can't be used"])


def _update(options: argparse.Namespace, output: Output) -> None:
    password = _password(options) if options.password or options.password_file else None
    if options.name is options.cluster is password is None:
        raise CommandFailed("nothing to change: give --name, --cluster, --password or --password-file", status=2)

    async def act(client: KeyClient) -> object:
        return await client.update_custom_key_store(
            custom_key_store_id=await store_id_of(client, options.store),
            new_custom_key_store_name=options.name,
            cloud_hsm_cluster_id=options.cluster,
            key_store_password=password,
        )

    output.result(with_client(options, act), lines=[f"{options.store} is updated"])


def _delete(options: argparse.Namespace, output: Output) -> None:
    async def act(client: KeyClient) -> object:
        return await client.delete_custom_key_store(custom_key_store_id=await store_id_of(client, options.store))

    output.result(with_client(options, act), lines=[f"{options.store} is deleted"])
