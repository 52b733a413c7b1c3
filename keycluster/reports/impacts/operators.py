"""The impact of removing a binding, and of revoking a person."""

from typing import Final

from keycluster.cluster.wire.admin import OperatorBinding, Person
from keycluster.reports.command_lines import command
from keycluster.reports.impacts import Impact, reversible

UNKNOWN_PERSON: Final = (
    "This person has never signed on as an operator, and has no session. Check the subject: it is the claim `sub` of "
    "their tokens, which is often not their name."
)


def label(person: Person) -> str:
    """Has the subject too, because people may be able to choose their names."""
    token = f"{person.subject} at {person.issuer}"
    return f"{person.name} ({token})" if person.name else token


def described(binding: OperatorBinding) -> str:
    return (
        f"binding {binding.name} gives the scope {binding.scope} to identity tokens from {binding.issuer} for "
        f"{binding.audience} with {binding.claim_name}={binding.claim_value}"
    )


def unbind(binding: OperatorBinding) -> Impact:
    claim = f"{binding.claim_name}={binding.claim_value}"
    return Impact(
        target=f"binding {binding.name}, which gives the scope {binding.scope} to {claim} at {binding.issuer}",
        effect="Its sessions end, and their unused join tokens are revoked. Its people keep their other bindings.",
        undo="Create the binding again. That affects custody.",
        undo_command=command(
            "operator bind",
            binding.name,
            issuer=binding.issuer,
            audience=binding.audience,
            claim=claim,
            scope=binding.scope,
            accounts_max=None if binding.accounts_left is None else binding.accounts_left or "N",
            account=binding.account,
        ),
    )


def revoke(person: Person) -> Impact:
    impact = Impact(
        target=f"person {label(person)}",
        effect="Their sessions end, also those in roles, their unused join tokens are revoked, and they can't sign on. "
        "The access keys, grants and accounts that they created remain.",
        undo="Reinstate the person. That affects custody.",
        undo_command=command("operator reinstate", person.person),
        risks=() if person.bindings else ("This person has never signed on as an operator. Check the subject.",),
    )
    return reversible(impact, is_change=person.revoked is None, needs="")
