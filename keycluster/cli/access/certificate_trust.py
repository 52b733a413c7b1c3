"""Builds the statement of a trust policy that admits some of a trust anchor's certificates."""

import json
import re
from collections.abc import Mapping
from typing import Any, Final

from cryptography import x509

from keycluster.cli.common.output import CommandFailed
from keycluster.cluster.policies.principals import ROLES_ANYWHERE
from keycluster.node.kms.serving.certificates.names import ATTRIBUTES, name_tags

_ACTIONS: Final = ["sts:AssumeRole", "sts:TagSession", "sts:SetSourceIdentity"]
_ANCHOR_KEY: Final = "aws:SourceArn"


def subject_tags(subject: str) -> dict[str, str]:
    """Returns the principal tags of a subject in RFC 4514's form. Raises CommandFailed."""
    # OpenSSL prints a label first, and spaces around the separators.
    text = subject.strip().removeprefix("subject=")
    text = re.sub(r"(^|(?<!\\),)\s*([\w.]+)\s*=\s*", lambda found: f"{found[1]}{found[2].upper()}=", text)
    try:
        name = x509.Name.from_rfc4514_string(text, {label: oid for oid, label in ATTRIBUTES.items()})
    except ValueError, TypeError:
        name = x509.Name([])
    if not (tags := dict(name_tags("x509Subject", name))):
        hint = "`openssl x509 -noout -subject -nameopt RFC2253 -in FILE` prints a certificate's"
        raise CommandFailed(f"{subject[:80]!r} is not a subject such as CN=db1,O=Example", hint=hint, status=2)
    return tags


def admitting(anchor_arn: str, tags: Mapping[str, str]) -> dict[str, Any]:
    """In the tags' values, only `*` has a special meaning."""
    condition = {"ArnEquals": {_ANCHOR_KEY: anchor_arn}}
    for tag, value in tags.items():
        operator, special = ("StringLike", r"\$(?=\{)|\?") if "*" in value else ("StringEquals", r"\$(?=\{)")
        condition.setdefault(operator, {})[f"aws:PrincipalTag/{tag}"] = re.sub(special, r"${\g<0>}", value)
    return {"Effect": "Allow", "Principal": {"Service": ROLES_ANYWHERE}, "Action": _ACTIONS, "Condition": condition}


def with_statement(document: str, new: dict[str, Any]) -> str | None:
    """Returns the trust policy that also admits the certificates of `new`, or None if it has them already.

    A policy has room for only a few statements, so a name joins an existing one if that admits nothing else.
    """
    policy, wanted = json.loads(document), _tests(new)
    statements = policy["Statement"] = _listed(policy["Statement"])
    similar = [one for one in statements if _rest(one) == _rest(new) and _tests(one).keys() == wanted.keys()]
    if any(all(wanted[test][0] in values for test, values in _tests(one).items()) for one in similar):
        return None
    for one in similar:
        differing = [test for test, values in _tests(one).items() if values != wanted[test]]
        if len(differing) == 1 and differing[0][1] != _ANCHOR_KEY:
            [(operator, key)] = differing
            one["Condition"][operator][key] = _tests(one)[operator, key] + wanted[operator, key]
            break
    else:
        statements.append(new)
    return json.dumps(policy, indent=2)


def _tests(statement: dict[str, Any]) -> dict[tuple[str, str], list[Any]]:
    conditions = statement.get("Condition", {}).items()
    return {(operator, key): _listed(value) for operator, tests in conditions for key, value in tests.items()}


def _rest(statement: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in statement.items() if name not in ("Sid", "Condition")}


def _listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]
