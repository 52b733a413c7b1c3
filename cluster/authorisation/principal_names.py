"""Shows stored references to users and roles under their current names.

Rows keep the ARN that was written, beside the unique id that it stood for. That ARN may have passed to a namesake,
who would get the permission if a client stored what it had read. So it is never shown: as in AWS, a reference appears
as the current ARN or, once its user or role is deleted, as the unique id.
"""

import json
import re
from collections.abc import Callable, Iterable
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema.iam.credentials import AccessKeyRecord
from keycluster.cluster.schema.iam.identities import UNIQUE_ID_PATTERN, IdentityKind, kind_of, load_identity, load_user
from keycluster.cluster.schema.records import StateReader

_STRING: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"')
_JSON_TOKEN: Final = re.compile(rf"({_STRING.pattern})\s*:|(?:{_STRING.pattern}(?!\s*:)[\s,]*+)++|[{{}}]")
"""A field's name, a run of string values, or a brace. One match for a whole list keeps large policies cheap."""
_PRINCIPAL_PATHS: Final = (["Statement", "Principal", "AWS"], ["Statement", "NotPrincipal", "AWS"])


def current_arn(state: StateReader, written: str, identity: str) -> str | None:
    """Returns the current form of the ARN `written`, or None if its user or role is deleted.

    `identity` is the id that was stored with it, in the form of `Principal.itself`.
    """
    unique_id = identity.partition(":")[0]
    if UNIQUE_ID_PATTERN.fullmatch(unique_id) is None:  # Accounts and services keep their names.
        return written
    known = load_identity(state, unique_id)
    if known is None:
        return None
    if kind_of(unique_id) is IdentityKind.ROLE:  # So do roles.
        return written
    user = known if known.path else load_user(state, known.account, known.name)
    return None if user is None else f"{written.partition(':user/')[0]}:user{user.path}{user.name}"


def shown_principal(state: StateReader, written: str, identity: str) -> str:
    """Returns the current ARN, or `identity` if its user or role is deleted."""
    return current_arn(state, written, identity) or identity


def current_arns(state: StateReader, unique_ids: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Maps the ARNs in a stored policy to the current ones, and leaves out deleted users and roles."""
    return {written: arn for written, unique_id in unique_ids if (arn := current_arn(state, written, unique_id))}


def shown_policy(state: StateReader, policy: str, unique_ids: Iterable[tuple[str, str]]) -> str:
    """Returns a stored key policy or trust policy, with its principals as `shown_principal` gives them."""
    changed = {arn: shown for arn, unique_id in unique_ids if (shown := shown_principal(state, arn, unique_id)) != arn}
    return with_renamed_principals(policy, lambda arn: changed.get(arn, arn)) if changed else policy


def with_current_arn(state: StateReader, access_key: AccessKeyRecord) -> AccessKeyRecord:
    """Updates the ARN of a user's credentials from GetSessionToken. They are too many for a rename to rewrite."""
    arn = current_arn(state, access_key.principal, access_key.identity)
    return replace(access_key, principal=arn or access_key.principal)


def with_renamed_principals(policy: str, rename: Callable[[str], str]) -> str:
    """Applies `rename` to each AWS principal, and keeps the policy's layout. Returns a malformed policy unchanged.

    ARNs in conditions are left alone, because a condition tests the name and doesn't follow a rename.
    """
    path: list[str] = []  # The current field of each enclosing object.

    def rewrite_principal(string: re.Match[str]) -> str:
        old = _decoded(string[0])
        return string[0] if (new := rename(old)) == old else json.dumps(new)

    def rewrite(token: re.Match[str]) -> str:
        if token[0] == "{":
            path.append("")
        elif token[0] == "}":
            path.pop()
        elif token[1]:
            path[-1] = _decoded(token[1])
        elif path in _PRINCIPAL_PATHS:
            return _STRING.sub(rewrite_principal, token[0])
        return token[0]

    try:
        json.loads(policy, parse_int=str, parse_float=str)
    except ValueError, RecursionError:
        return policy
    return _JSON_TOKEN.sub(rewrite, policy)


def _decoded(string: str) -> str:
    return str(json.loads(string)) if "\\" in string else string[1:-1]
