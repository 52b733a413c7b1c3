"""The impact of operators' steps on whole accounts, and of those that override an account's policies."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from keycluster.client import errors
from keycluster.client.key_client import RegionOperations
from keycluster.cluster.wire.admin import AccountDependent, AccountEntry
from keycluster.cluster.wire.guardrail_losses import added_up, loss_sentences
from keycluster.reports.command_lines import command
from keycluster.reports.impacts import NO_CHANGE, PERMANENT, Impact, restoring

CLOSURE_DAYS_DEFAULT: Final = 30
_ACCESS_BY: Final = {"key-policy": "key policy", "grant": "grant", "role": "role"}
_UNCHECKED: Final = "The access that would end wasn't checked: {}"
_RELATED: Final = {"replica": "replica", "primary": "primary key", "sibling": "other replica"}


def label(account: AccountEntry) -> str:
    return f"{account.name} ({account.account})" if account.name else account.account


def counted(count: int, noun: str) -> str:
    plural = f"{noun[:-1]}ies" if noun.endswith("policy") else f"{noun}s"
    return f"{count:,} {noun if count == 1 else plural}"


def related_keys(related: AccountDependent) -> str:
    """Describes a dependent that is a region."""
    return f"{counted(related.count, _RELATED.get(related.via, 'related key'))} in {related.name}"


async def dependents_of(client: RegionOperations, account: str) -> list[AccountDependent]:
    """Adds up all pages."""
    counts: Counter[tuple[str, str]] = Counter()
    async for page in client.paginate(client.list_account_dependents, account=account):
        counts.update({(each.name, each.via): each.count for each in page.dependents})
    return [AccountDependent(name=name, via=via, count=count) for (name, via), count in sorted(counts.items())]


async def close(
    client: RegionOperations, account: str, days: int | None = None, *, lists_dependents: bool = True
) -> Impact:
    """`account` is an id or a name. The risks name everybody outside the account who would lose access."""
    found = await client.describe_account(account=account)
    if found.state is None:
        raise errors.NotFoundException(f"There is no account {account}")
    target = f"account {label(found)}"
    if found.state in ("Erasing", "Closed"):
        return Impact(target=target, effect=f"None: its state is {found.state}.", undo=NO_CHANGE, state=found.state)
    is_active = found.state == "Active"
    dependents, unchecked = list[AccountDependent](), tuple[str, ...]()
    if lists_dependents:
        try:
            dependents = await dependents_of(client, found.account)
        except errors.AccessDeniedException as error:  # The scope `custody` may close it, but read no policy.
            unchecked = (_UNCHECKED.format(error.message),)
    return Impact(
        target=target,
        effect="Its users, roles and root lose all access immediately, and nobody can use its keys. After "
        f"{days or CLOSURE_DAYS_DEFAULT} days the region deletes its {counted(found.keys, 'key')}, whatever "
        "their policies, and its identities, grants and providers. Data under those keys is then unreadable.",
        undo=f"Resume the account before then{'' if is_active else ', and suspend it again'}. Afterwards, this can't "
        "be undone.",
        undo_command=command("account resume", found.name or found.account) if is_active else "",
        risks=(*[await _loss(client, each) for each in dependents], *unchecked),
        omissions=unchecked,
        state=(found.state, found.keys, tuple((each.name, each.via) for each in dependents)),
    )


async def _loss(client: RegionOperations, dependent: AccountDependent) -> str:
    name, via = dependent.name, dependent.via
    if via in _RELATED:
        return f"Its keys have {related_keys(dependent)}, which this doesn't close."
    if name.isdigit():
        name = f"Account {label(await client.describe_account(account=name))}"
    who = "Everybody" if name == "*" else name
    return f"{who} loses access by {counted(dependent.count, _ACCESS_BY.get(via, via))}."


def suspend(accounts: Sequence[AccountEntry]) -> Impact:
    active = [each.name or each.account for each in accounts if each.state == "Active"]
    return Impact(
        target=f"account{'s' if len(accounts) > 1 else ''} {', '.join(map(label, accounts))}"
        if accounts
        else "no account",
        effect="Its users, roles and root lose all access immediately, and nobody can use its keys in this region. "
        "Nothing is deleted.",
        undo="Resume it with an access key of the scope `all`. That affects custody." if active else NO_CHANGE,
        undo_command=command("account resume", *active) if active else "",
    )


async def replace_guardrail(client: RegionOperations, *, is_removed: bool) -> Impact:
    previous = (await client.get_guardrail()).policy
    effect = "Its statements stop applying" if is_removed else "The new statements replace all earlier ones"
    impact = Impact(target="the region's guardrail", effect=f"{effect} immediately, in every account.", state=previous)
    if previous is None:
        undo = "" if is_removed else command("account guardrail remove")
        return Impact(
            target=impact.target, effect=impact.effect, undo="Remove it." if undo else NO_CHANGE, undo_command=undo
        )
    return restoring(impact, previous, lambda file: command("account guardrail set", file))


async def with_guardrail_losses(client: RegionOperations, impact: Impact, policy: str) -> Impact:
    """Adds the access that a new guardrail would end. Raises the region's error for an invalid one."""
    try:
        pages = client.paginate(client.preview_guardrail, policy=policy)
        losses = added_up([loss async for page in pages for loss in page.losses])
    except errors.AccessDeniedException as error:
        unchecked = _UNCHECKED.format(error.message)
        return replace(impact, risks=(*impact.risks, unchecked), omissions=(unchecked,))
    effect = impact.effect if losses else f"{impact.effect} Nobody loses access."
    return replace(impact, effect=effect, risks=(*loss_sentences(losses), *impact.risks), details={"Losses": losses})


def reset_key_policy(key: str) -> Impact:
    """An operator can't read the key's policy, so this can't say whom it names."""
    return Impact(
        target=f"key {key}",
        effect="The key gets the default policy, so its account's root and IAM policies decide its use. Whoever only "
        "the current policy allows loses access, and its Deny statements stop applying. Grants stay.",
        undo=f"{PERMANENT} The key's account can put another policy.",
    )
