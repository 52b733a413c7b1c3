"""`keycluster account guardrail …` and `key reset-policy`, with which an operator overrides accounts' policies."""

import argparse
from pathlib import Path
from typing import Final

from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.nouns import add_group, noun
from keycluster.cli.common.output import Output
from keycluster.cli.common.policy_documents import read_document, warn_of_unknown_keys
lazy from keycluster import KeyClient
lazy from keycluster.cluster.authorisation.guardrail import as_identity_policy

SET: Final = (
    "Replaces the region's guardrail: a policy of Deny statements that applies to every account's calls, its root's "
    "too, but never to operators' commands. This affects custody. --dry-run shows the changes, and whose access would "
    "end."
)
RESET: Final = (
    "Gives a key in any account the default policy, so that the account's root and IAM policies decide its use again. "
    "Use it for a key whose only administrator was deleted. This affects custody, and appears in the owner's trail."
)


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    guardrail = add_group(
        noun(commands, "account"), "guardrail", "manage the policy that denies actions in all accounts"
    )
    region_command(guardrail, "show", "print the region's guardrail (operators only)", _show)
    put = region_command(
        guardrail,
        "set",
        "replace the region's guardrail (operators only)",
        _set,
        description=SET,
        custody=True,
        destructive=True,
        examples=["guardrail.json"],
    )
    put.add_argument("policy", type=Path, metavar="FILE", help="a JSON policy of Deny statements")
    region_command(
        guardrail, "remove", "remove the region's guardrail (operators only)", _remove, custody=True, destructive=True
    )
    reset = region_command(
        noun(commands, "key"),
        "reset-policy",
        "give any account's key the default policy (operators only)",
        _reset_policy,
        description=RESET,
        custody=True,
        destructive=True,
    )
    reset.add_argument("key", metavar="KEY", help="the key's id or ARN")


def _show(options: argparse.Namespace, output: Output) -> None:
    found = with_client(options, lambda client: client.get_guardrail())
    output.result(found, lines=[found.policy.rstrip() if found.policy else "the region has no guardrail"])


def _set(options: argparse.Namespace, output: Output) -> None:
    text = read_document(options.policy)

    async def act(client: KeyClient) -> None:
        await client.set_guardrail(policy=text)
        await warn_of_unknown_keys(client, as_identity_policy(text), "IDENTITY")

    with_client(options, act)
    output.result({"Policy": text}, lines=["the guardrail applies to all accounts; this is a custody change"])


def _remove(options: argparse.Namespace, output: Output) -> None:
    with_client(options, lambda client: client.set_guardrail(policy=""))
    output.result({}, lines=["the region has no guardrail"])


def _reset_policy(options: argparse.Namespace, output: Output) -> None:
    reset = with_client(options, lambda client: client.reset_key_policy(key_id=options.key))
    output.result(reset, lines=[f"{reset.arn} has the default policy"])
