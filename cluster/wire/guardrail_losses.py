"""Words the result of PreviewGuardrail, for a dry run and for the officers' request."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.wire.admin import GuardrailLoss
from keycluster.cluster.wire.arn import account_of

NAMED_MAX: Final = 5
"""The most principals, and the most actions, that one sentence names."""


def added_up(losses: Iterable[GuardrailLoss]) -> list[GuardrailLoss]:
    """Merges the entries of all pages. Certain losses come first, and among them those on the most resources."""
    counts = Counter[GuardrailLoss]()
    for loss in losses:
        counts[replace(loss, count=0)] += loss.count
    merged = (replace(loss, count=count) for loss, count in counts.items())
    return sorted(merged, key=lambda loss: (not loss.is_certain, loss.is_own, -loss.count, loss.principal))


def loss_sentences(losses: Iterable[GuardrailLoss]) -> list[str]:
    """Principals that lose the same share a sentence, so that a thousand accounts' lines don't bury one lockout."""
    groups: defaultdict[GuardrailLoss, list[GuardrailLoss]] = defaultdict(list)
    for loss in added_up(losses):
        groups[replace(loss, principal="", account_name=None, count=0)].append(loss)
    return [_sentence(group) for group in groups.values()]


def _sentence(group: Sequence[GuardrailLoss]) -> str:
    first, count = group[0], sum(loss.count for loss in group)
    verb = "may lose" if not first.is_certain else "loses" if len(group) == 1 else "lose"
    actions = _listed([action.removeprefix("kms:") for action in first.actions])
    resources = f"{count:,} {'own ' * first.is_own}{first.resource_type}{'s' * (count != 1)}"
    where = "" if first.resource_type == "account" else f" on {resources}"
    numbers = ", ".join(map(str, first.statements))
    cause = f"statement{'s' * (len(first.statements) > 1)} {numbers}" if numbers else "the guardrail's step budget"
    return f"{_listed([_who(loss) for loss in group])} {verb} {actions}{where}, by {cause}."


def _who(loss: GuardrailLoss) -> str:
    if loss.principal == "*":
        return "Any other account"
    if loss.principal.endswith(":root"):
        account = account_of(loss.principal)
        return f"Account {loss.account_name} ({account})" if loss.account_name else f"Account {account}"
    return f"{loss.principal} ({loss.account_name})" if loss.account_name else loss.principal


def _listed(names: Sequence[str]) -> str:
    more = len(names) - NAMED_MAX
    return ", ".join(names[:NAMED_MAX]) + (f" and {more:,} more" if more > 0 else "")
