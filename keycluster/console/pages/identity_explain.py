"""Explains why a new request would be allowed or denied, with SimulateAccess."""

from functools import partial

from starlette.responses import Response

from keycluster.cluster.wire.access import ConditionKeyValues, SimulateAccessResponse, Statement
from keycluster.cluster.wire.arn import resource_of
from keycluster.console.failures import Outcome, attempt
from keycluster.console.formatting import url
from keycluster.console.forms import Fields
from keycluster.console.names import key_name, principal_name
from keycluster.console.page import Page, Section
from keycluster.console.pairs import pair_lines, pair_words, parse_pairs
from keycluster.reports.command_lines import command

SECTION = Section("Explain", "/identities")


@SECTION.get("/identities/explain")
async def explain(page: Page) -> Response:
    is_complete = page.query.text("principal") and page.query.text("action")
    outcome = await attempt(_simulate(page)) if is_complete else Outcome()
    decision, shown = outcome.value or (None, "")
    return page.render(
        "identities/explain.html",
        failure=outcome.failure,
        decision=decision,
        command=shown,
        lines=partial(_lines, page.query),
        action=_action(page.query),
        holder_url=holder_url(decision.principal) if decision else "",
        key_url=_key_url(decision.resource) if decision else "",
        statement_url=statement_url,
    )


async def _simulate(page: Page) -> tuple[SimulateAccessResponse, str]:
    query = page.query
    principal, action, target = principal_name(query.text("principal")), _action(query), query.text("resource")
    target = "" if target == "*" and "typed" in query else target
    target = key_name(target) if target and action.startswith("kms:") else target
    context = parse_pairs(_lines(query, "context"), "Encryption context")
    conditions = parse_pairs(_lines(query, "condition"), "Conditions")
    decision = await page.client.simulate_access(
        principal=principal,
        action_name=action,
        resource=target or None,
        encryption_context=context or None,
        conditions=[ConditionKeyValues(name=name, values=(value,)) for name, value in conditions.items()] or None,
    )
    arguments = filter(None, (principal, action, target))
    return decision, command("iam simulate", *arguments, context=pair_words(context), condition=pair_words(conditions))


def _action(query: Fields) -> str:
    return query.text("action") if ":" in query.text("action") else f"kms:{query.text('action')}"


def _lines(query: Fields, name: str) -> list[str]:
    """The form sends one parameter with a line for each pair. A link repeats it, with a recorded call's exact pairs."""
    lines = [line for value in query.all(name) for line in value.split("\r\n")]
    if "typed" in query:
        return lines
    return [pair_lines(dict([line.split("=", 1)]))[0] if "=" in line else line for line in lines]


def holder_url(principal: str) -> str:
    kind, *names = resource_of(principal).split("/")
    if kind == "assumed-role":
        return url("/identities/roles", names[0])
    return url("/identities", f"{kind}s", names[-1]) if kind in ("user", "role") else ""


def _key_url(arn: str) -> str:
    return url("/keys", arn.rpartition("/")[2]) if ":key/" in arn else ""


def statement_url(principal: str, target: str, statement: Statement) -> str:
    """Returns a link to the policy with the statement, or "" if no page shows it."""
    if statement.policy_type == "key policy":
        return _key_url(target) and f"{_key_url(target)}/policy#statement-{statement.number}"
    if statement.policy_type == "trust policy":
        return holder_url(target)
    if statement.policy_name.startswith("arn:"):
        return url("/identities/policies/view", arn=statement.policy_name)
    if statement.policy_type != "identity policy":
        return ""
    name, _, group = statement.policy_name.partition(" of group ")
    return f"{url('/identities/groups', group) if group else holder_url(principal)}#policy-{name}"
