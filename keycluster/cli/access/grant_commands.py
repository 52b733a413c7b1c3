"""`keycluster grant …`: creates, lists, revokes and retires grants."""

import argparse
from functools import partial
from typing import Any, Final

import keycluster
from keycluster.cli.common.arguments import context_of
from keycluster.cli.common.completeness import bulk_change, require_complete
from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.key_names import KEY_HELP, with_key
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import CommandFailed, Output
from keycluster.cli.common.policy_documents import whole_arn
from keycluster.cli.common.step_progress import step_progress
lazy from keycluster import KeyClient
lazy from keycluster.reports.kept_settings import check_named_grant
lazy from keycluster.reports.leaked_grants import find_grants, revoke_grants
lazy from keycluster.reports.text_search import exact_first, grant_text, matcher

GRANTS_PER_PAGE: Final = 100
MADE_BY: Final = (
    "the grants that this access key, its sessions or the person with this id made in any account, and those made "
    "through them (for operators)"
)
WHO: Final = "an ARN, or its resource part, such as user/alice, role/backup or service/objects"


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    grants = noun(commands, "grant")
    create = region_command(
        grants,
        "create",
        "grant a principal operations on a key, and print the grant id",
        _create,
        examples=["alias/app user/alice --allow Decrypt"],
    )
    create.add_argument("key", metavar="KEY", help=KEY_HELP)
    create.add_argument("who", metavar="WHO", help=WHO)
    create.add_argument(
        "--allow",
        required=True,
        metavar="OPERATION[,OPERATION]",
        help="the operations to allow, such as Encrypt,Decrypt",
    )
    create.add_argument("--name", help="a name that makes the request idempotent: repeating it returns the same grant")
    create.add_argument("--retired-by", metavar="WHO", help="the retiring principal, which may retire the grant")
    create.add_argument(
        "--context",
        action="append",
        default=[],
        metavar="KEY=VALUE",
        help="require this pair in the encryption context (repeatable)",
    )
    create.add_argument("--exact-context", action="store_true", help="allow no other pairs in the encryption context")
    listed = region_command(grants, "list", "list a key's grants, or those that came from an access key", _list)
    listed.add_argument("key", metavar="KEY", nargs="?", help=KEY_HELP)
    listed.add_argument(
        "--search", metavar="TEXT", help="only grants with each word of TEXT in their grantee, name, context or id"
    )
    listed.add_argument("--made-by", metavar="ACCESS_KEY_ID", help=f"instead of a key's, list {MADE_BY}")
    revoke = region_command(
        grants, "revoke", "revoke a grant, with immediate effect on all nodes", _revoke, destructive=True
    )
    revoke.add_argument("key", metavar="KEY", nargs="?", help=KEY_HELP)
    revoke.add_argument("grant_id", metavar="ID", nargs="?", help="the grant id")
    revoke.add_argument("--made-by", metavar="ACCESS_KEY_ID", help=f"instead of one grant, revoke {MADE_BY}")
    retire = region_command(
        grants, "retire", "retire a grant, as its grantee or retiring principal", _retire, destructive=True
    )
    retire.add_argument("key", metavar="KEY", help=KEY_HELP)
    retire.add_argument("grant_id", metavar="ID", help="the grant id")


def _create(options: argparse.Namespace, output: Output) -> None:
    context = context_of(options.context)
    if options.exact_context and context is None:
        raise CommandFailed("--exact-context needs --context")
    exact, subset = (context, None) if options.exact_context else (None, context)
    constraints = keycluster.GrantConstraints(encryption_context_equals=exact, encryption_context_subset=subset)

    async def act(client: KeyClient, key: str) -> Any:
        retired_by, grantee = options.retired_by, await whole_arn(client, options.who)
        await check_named_grant(client, key, grantee, options.name, constraints)
        return await client.create_grant(
            key_id=key,
            grantee_principal=grantee,
            retiring_principal=None if retired_by is None else await whole_arn(client, retired_by),
            operations=[operation.strip() for operation in options.allow.split(",")],
            constraints=None if context is None else constraints,
            name=options.name,
        )

    answer, _ = with_key(options, act)
    output.result(answer, lines=[answer.grant_id])


def check_target(options: argparse.Namespace) -> None:
    """Raises CommandFailed unless the command has either --made-by or all of its arguments."""
    named = [getattr(options, name) for name in ("key", "grant_id") if name in options]
    if any(named) if options.made_by is not None else None in named:
        raise CommandFailed(f"give either {'KEY and ID' if len(named) > 1 else 'KEY'}, or --made-by", status=2)


def _made_by(options: argparse.Namespace, output: Output, *, revokes: bool) -> None:
    with bulk_change() as change, step_progress(is_quiet=output.json) as progress:
        act = partial(revoke_grants, change=change) if revokes else find_grants
        found = with_client(options, lambda client: act(client, options.made_by, progress))
    rows = [
        [grant.key_arn, grant.grant_id, grant.grantee_principal or "-", ", ".join(grant.operations or "-")]
        for grant in found.grants
    ]
    output.table(
        ["KEY", "GRANT", "FOR", "OPERATIONS"],
        rows,
        value={"Grants": found.grants, "Unknown": found.unknown, "IsKnown": found.is_known},
    )
    if not output.json:
        print(f"{'revoked' if revokes else 'found'} {found.summary}")
    require_complete(found.doubts)


def _list(options: argparse.Namespace, output: Output) -> None:
    check_target(options)
    if options.made_by is not None:
        if options.search is not None:
            raise CommandFailed("--search needs KEY", status=2)
        _made_by(options, output, revokes=False)
        return
    is_match = matcher(options.search or "")

    async def act(client: KeyClient, key: str) -> list[Any]:
        pages = client.paginate(client.list_grants, key_id=key, limit=GRANTS_PER_PAGE)
        found = [grant async for page in pages for grant in page.grants if is_match(grant_text(grant))]
        return exact_first(found, options.search or "", grant_text)

    grants, _ = with_key(options, act)
    rows = [
        [
            grant.grant_id,
            grant.grantee_principal,
            ", ".join(grant.operations),
            _constraint(grant.constraints),
            grant.name or "-",
        ]
        for grant in grants
    ]
    output.table(["GRANT", "FOR", "OPERATIONS", "CONTEXT", "NAME"], rows, value={"Grants": grants})


def _constraint(constraints: Any) -> str:
    if constraints is None:
        return "any"
    exact = constraints.encryption_context_equals
    context = exact if exact is not None else constraints.encryption_context_subset or {}
    pairs = ", ".join(f"{name}={value}" for name, value in context.items())
    return f"only {pairs}" if exact is not None else f"with {pairs}" if pairs else "any"


def _revoke(options: argparse.Namespace, output: Output) -> None:
    check_target(options)
    if options.made_by is not None:
        _made_by(options, output, revokes=True)
        return
    with_key(options, lambda client, key: client.revoke_grant(key_id=key, grant_id=options.grant_id))
    output.result({"GrantId": options.grant_id}, lines=[f"grant {options.grant_id} is revoked"])


def _retire(options: argparse.Namespace, output: Output) -> None:
    with_key(options, lambda client, key: client.retire_grant(key_id=key, grant_id=options.grant_id))
    output.result({"GrantId": options.grant_id}, lines=[f"grant {options.grant_id} is retired"])
