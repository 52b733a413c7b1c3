"""The text search of the console's lists and of `grant list`."""

import re
from collections.abc import Callable, Iterable
from typing import Final

from keycluster.cluster.wire.arn import Arn
from keycluster.cluster.wire.operations import GrantListEntry

_PATH: Final = re.compile(r"(:(?:user|group|role|policy))/\S*/")
_ARN_PREFIX: Final = re.compile(r"arn:[^:\s]*:[^:\s]*:[^:\s]*:\d{12}:")
_NAMES_ACCOUNT: Final = re.compile(r"arn:|\d{12}")


def _words(search: str) -> list[str]:
    return re.sub(" ?= ?", "=", " ".join(search.lower().split())).split()


def _with_short_names(text: str) -> str:
    return f"{text} {_PATH.sub(r'\1/', text)}".lower()


def matcher(search: str) -> Callable[[str], bool]:
    """Returns a test for the texts that contain every word of `search`, in any case.

    `a = b` is the word `a=b`, and `user/bob` is also found in `user/team/bob`. Most ARNs of a list have the same
    account id, so only an ARN or a whole id is searched in that part.
    """
    words = [(word, bool(_NAMES_ACCOUNT.search(word))) for word in _words(search)]

    def is_match(text: str) -> bool:
        whole = _with_short_names(text)
        short = _ARN_PREFIX.sub("", whole)
        return all(word in (whole if names_account else short) for word, names_account in words)

    return is_match


def exact_first[T](entries: Iterable[T], search: str, text: Callable[[T], str]) -> list[T]:
    """Moves the entries to the front in which each word of `search` is a whole name, pair or id. It is stable."""
    words = set(_words(search))

    def is_inexact(entry: T) -> bool:
        terms = _with_short_names(text(entry)).split()
        resources = [_ARN_PREFIX.sub("", term) for term in terms]
        names = (term.rpartition("/")[2] for term in resources)
        return not words <= {*terms, *resources, *names, *(term.partition("=")[2] for term in terms)}

    return sorted(entries, key=is_inexact) if words else list(entries)


def grantee_of(grant: GrantListEntry) -> str:
    return grant.grantee_service_principal or grant.grantee_principal


def grant_text(grant: GrantListEntry) -> str:
    """Returns the grant's id, name, grantee and encryption context."""
    limits = grant.constraints
    context = (limits and (limits.encryption_context_equals or limits.encryption_context_subset)) or {}
    pairs = (f"{name}={value}" for name, value in context.items())
    return " ".join((grant.grant_id, grant.name, grantee_of(grant), *pairs))


def is_held_by(grant: GrantListEntry, principal: str) -> bool:
    """Whether the grant applies to this ARN. A session has its role's grants, and a service's role the service's."""
    grantee, holder = Arn.parse(grantee_of(grant)), Arn.parse(principal)
    if grantee is None or holder is None:
        return f":role/aws-service-role/{grantee_of(grant)}/" in principal
    if (grantee.kind, holder.kind) == ("role", "assumed-role"):
        return grantee.account == holder.account and [grantee.name] == holder.resource.split("/")[1:2]
    return grantee_of(grant) == principal
