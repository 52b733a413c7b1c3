"""Converts the audit records of writes to bindings and people to steps (rule O6 in decisions/operators.md)."""

from collections.abc import Iterable
from typing import Final

from keycluster.cluster.policies import fold
from keycluster.cluster.schema.region.operators import terms_text
from keycluster.cluster.schema.replay.revocations import Revocation
from keycluster.trail.replay.steps import Incomplete, Step, Steps, text_in, texts_in
from keycluster.trail.replay.writes import WriteRecord


def _bind(record: WriteRecord) -> Iterable[Step]:
    """It supersedes an earlier removal of the name, so its own step must remove a restored binding with other terms."""
    asked = record.parameters
    issuer, audience, claim, value, scope = (
        text_in(asked, name) for name in ("issuer", "audience", "claimName", "claimValue", "scope")
    )
    account = text_in(record.response, "account")  # The request may have left it to the default.
    if not isinstance(accounts_max := asked.get("accountsMax", 0), int):
        raise Incomplete("accountsMax")
    terms = terms_text(issuer, audience, fold(claim), value, scope, account)
    return [Step(Revocation.NARROW_BINDING, text_in(asked, "name"), value=terms, time=accounts_max)]


def removed_bindings(record: WriteRecord) -> list[Step]:
    """Returns the steps for the bindings that a write has removed besides its target."""
    names = texts_in(record.response, "removedBindings") if "removedBindings" in record.response else []
    return [Step(Revocation.UNBIND_OPERATOR, name) for name in names]


def _on_person(*, is_undo: bool) -> Steps:
    def steps(record: WriteRecord) -> Iterable[Step]:
        issuer, subject = text_in(record.parameters, "issuer"), text_in(record.parameters, "subject")
        return [Step(Revocation.REVOKE_PERSON, issuer, subject, is_undo=is_undo)]

    return steps


OPERATOR_STEPS: Final[dict[str, Steps]] = {
    "BindOperator": _bind,
    "UnbindOperator": lambda record: [Step(Revocation.UNBIND_OPERATOR, text_in(record.parameters, "name"))],
    "RevokePerson": _on_person(is_undo=False),
    "ReinstatePerson": _on_person(is_undo=True),
}
