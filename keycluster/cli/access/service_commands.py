"""`keycluster service …`: manages services that use keys on behalf of other accounts, as AWS services do."""

import argparse
from typing import Any

from keycluster.cli.common.account_names import account_id_of
from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.new_credentials import NewCredentials, add_file_options, hand_over
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import CommandFailed, Output, when
from keycluster.reports.listings import all_services
lazy from keycluster import KeyClient
lazy from keycluster.cluster.schema.iam.services import linked_role, managed_alias, principal_of


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    services = noun(commands, "service")
    create = region_command(
        services,
        "create",
        "register a service and print its access key (operators only)",
        _create,
        custody=True,
        has_secret=True,
    )
    create.add_argument("name", metavar="NAME", help="2 to 32 lowercase letters and digits, such as objects")
    create.add_argument(
        "--account", metavar="ACCOUNT", help="the name or id of the service's own account (default: a new one)"
    )
    add_file_options(create)
    region_command(services, "list", "list the region's services (operators only)", _list)
    allow = region_command(services, "allow", "let a service use this account's keys, including a managed key", _allow)
    remove = region_command(services, "remove", "revoke a service's access to this account", _remove, destructive=True)
    for parser in (allow, remove):
        parser.add_argument("name", metavar="NAME", help="the service name")


def _create(options: argparse.Namespace, output: Output) -> None:
    registered: list[str] = []

    async def act(client: KeyClient) -> Any:
        account = options.account and await account_id_of(client, options.account)
        service = await client.register_service(name=options.name, account=account)
        registered.append(service.account)
        return await client.create_access_key(account=service.account)

    def create() -> NewCredentials:
        return NewCredentials.of_root(with_client(options, act))

    try:
        hand_over(options, output, create)
    except CommandFailed as failure:
        if registered:  # Repeating `service create` would fail.
            retry = (
                f"the service is registered: `keycluster access-key create --account {registered[0]}` gives it a key"
            )
            failure.hint = retry if failure.hint is None else f"{failure.hint}; {retry}"
        raise


def _list(options: argparse.Namespace, output: Output) -> None:
    services = with_client(options, all_services)
    rows = [[service.name, service.principal, service.account, when(service.registered)] for service in services]
    output.table(["SERVICE", "PRINCIPAL", "ACCOUNT", "REGISTERED"], rows, value={"Services": services})


def _allow(options: argparse.Namespace, output: Output) -> None:
    principal = principal_of(options.name)
    answer = with_client(options, lambda client: client.iam.create_service_linked_role(aws_service_name=principal))
    arn = "" if answer.role is None else answer.role.arn
    output.result(answer, lines=[arn, f"{options.name} may use {managed_alias(options.name)}"])


def _remove(options: argparse.Namespace, output: Output) -> None:
    role = linked_role(options.name)
    with_client(options, lambda client: client.iam.delete_service_linked_role(role_name=role))
    output.result(
        {"RoleName": role}, lines=[f"revoked the access of {options.name}; {managed_alias(options.name)} is kept"]
    )
