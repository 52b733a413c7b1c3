"""Explains why a new request would be allowed or denied, with SimulateAccess."""

from starlette.responses import Response

from keycluster.client import errors
from keycluster.cluster.wire.access import ConditionKeyValues, SimulateAccessResponse, Statement
from keycluster.cluster.wire.arn import resource_of
from keycluster.console.failures import Outcome, attempt
from keycluster.console.formatting import url
from keycluster.console.forms import Fields
from keycluster.console.names import key_name, principal_name
from keycluster.console.page import Page, Section
from keycluster.console.pairs import pair_words, read_pairs
from keycluster.reports.command_lines import command

SECTION = Section("Explain", "/identities")


@SECTION.get("/identities/explain")
async def explain(page: Page) -> Response:
    is_complete = page.query.text("principal") and page.query.text("action")
    outcome = await attempt(_simulate(page, page.query.text("principal"))) if is_complete else Outcome()
    # A denial's link names the session by its access key id, which only a live session has, and by its ARN.
    is_unknown = outcome.failure is not None and outcome.failure.code == errors.NoSuchEntityException.__name__
    if has_ended := is_unknown and bool(page.query.text("session")):
        page.query = Fields([("principal", page.query.text("session"))]).over(page.query)
        outcome = await attempt(_simulate(page, page.query.text("session")))
    decision, shown = outcome.value or (None, "")
    return page.render(
        "identities/explain.html",
        failure=outcome.failure,
        decision=decision,
        command=shown,
        has_ended=has_ended,
        action=_action(page.query),
        holder_url=holder_url(decision.principal) if decision else "",
        key_url=_key_url(decision.resource) if decision else "",
        statement_url=statement_url,
    )


async def _simulate(page: Page, name: str) -> tuple[SimulateAccessResponse, str]:
    query = page.query
    principal, action, target = principal_name(page, name), _action(query), query.text("resource")
    target = "" if target == "*" and "typed" in query else target
    target = key_name(target) if target and action.startswith("kms:") else target
    context = read_pairs(query, "context", "Encryption context")
    conditions = read_pairs(query, "condition", "Conditions")
    decision = await page.client.simulate_access(
        principal=principal,
        action_name=action,
        resource=target or None,
        encryption_context=context or None,
        conditions=[ConditionKeyValues(name=key, values=(value,)) for key, value in conditions.items()] or None,
    )
    arguments = filter(None, (principal, action, target))
    return decision, command("iam simulate", *arguments, context=pair_words(context), condition=pair_words(conditions))


def _action(query: Fields) -> str:
    return query.text("action") if ":" in query.text("action") else f"kms:{query.text('action')}"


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
