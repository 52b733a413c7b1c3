"""Explains why a new request would be allowed or denied, with SimulateAccess."""

from starlette.responses import Response

from keycluster.cluster.wire.access import ConditionKeyValues, SimulateAccessResponse, Statement
from keycluster.cluster.wire.arn import resource_of
from keycluster.console.failures import Outcome, attempt
from keycluster.console.formatting import url
from keycluster.console.forms import Fields
from keycluster.console.page import Page, Section
from keycluster.console.pairs import pair_words, parse_pairs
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
        holder_url=holder_url(decision.principal) if decision else "",
        key_url=_key_url(decision.resource) if decision else "",
        statement_url=statement_url,
    )


async def _simulate(page: Page) -> tuple[SimulateAccessResponse, str]:
    query = page.query
    principal, action, target = query.text("principal"), query.text("action"), query.text("resource")
    action = action if ":" in action else f"kms:{action}"
    context, conditions = _pairs(query, "context", "Encryption context"), _pairs(query, "condition", "Conditions")
    decision = await page.client.simulate_access(
        principal=principal,
        action_name=action,
        resource=target or None,
        encryption_context=context or None,
        conditions=[ConditionKeyValues(name=name, values=(value,)) for name, value in conditions.items()] or None,
    )
    arguments = filter(None, (principal, action, target))
    return decision, command("iam simulate", *arguments, context=pair_words(context), condition=pair_words(conditions))


def _pairs(query: Fields, name: str, label: str) -> dict[str, str]:
    """A link repeats the parameter for each pair, and the form sends one parameter with a line for each."""
    return parse_pairs((line for value in query.all(name) for line in value.split("\r\n")), label)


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
