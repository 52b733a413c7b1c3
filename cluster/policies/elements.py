"""Parses the Action and Resource elements of a statement.

Error messages are IAM's, taken from public recordings of its responses.

Sources: IAM User Guide, "IAM JSON policy elements: Action", "Resource", "Variables and tags".
"""

import re
from collections.abc import Sequence
from itertools import filterfalse
from typing import Any, Final

from keycluster.cluster.policies.arns import PARTS, split
from keycluster.cluster.policies.budget import Meter
from keycluster.cluster.policies.condition_keys import fold
from keycluster.cluster.policies.patterns import (
    EVERYTHING,
    FindKey,
    Matcher,
    PatternsOf,
    Template,
    Variable,
    glob,
    matches_any,
    parse,
)
from keycluster.cluster.policies.statement_keys import OWN_SERVICES

READ_LIST_STEPS: Final = 3_000
"""The cost of compiling a list of patterns, in addition to that of its items."""

_VENDOR: Final = re.compile(r"[A-Za-z0-9.-]+")
_PARTITION: Final = re.compile(r"aws[a-z-]*|\*")
_REGION: Final = re.compile(r"[a-z0-9*?-]*")
_ACCOUNT: Final = re.compile(r"[0-9*?]*|aws")
_USUAL_ARN: Final = re.compile(
    rf"arn:(?:{_PARTITION.pattern}):(?!iam:){_VENDOR.pattern}:{_REGION.pattern}:(?:{_ACCOUNT.pattern}):[^$]*"
    rf"|arn:(?:{_PARTITION.pattern}):iam::(?:{_ACCOUNT.pattern}):(?:user|role)/[^$]*"
)
"""A fast path: an ARN that matches this passes all checks of `_resource`, in a third of the time."""
_TRAIL_ACTIONS: Final = ("cloudtrail:describetrails", "cloudtrail:listpublickeys", "cloudtrail:lookupevents")
GET_RESOURCES: Final = "tag:getresources"
_GET_RESOURCES_PATTERNS: Final = PatternsOf(GET_RESOURCES)
"""Needs no meter. Earlier releases stored the tagging API's patterns without charging for their wildcards."""
_OWN_ARN: Final = re.compile(rf"arn:[^:]*:(?:{'|'.join(sorted(OWN_SERVICES))}):")
_USUAL_ACTION: Final = re.compile(rf"{_VENDOR.pattern}:[^:]*|\*")
_IAM_PATHS: Final = (
    "user/",
    "federated-user/",
    "role/",
    "group/",
    "instance-profile/",
    "mfa/",
    "server-certificate/",
    "policy/",
    "sms-mfa/",
    "saml-provider/",
    "oidc-provider/",
    "report/",
    "access-report/",
)


class ElementMalformed(ValueError):
    """A policy error with a specific message, AWS's or ours, instead of the generic one for syntax errors."""


def strings(value: Any) -> tuple[str, ...]:
    """Converts a string or a list of strings to a tuple. Raises ValueError for anything else."""
    if type(value) is str:
        return (value,)
    if isinstance(value, list) and set(map(type, value)) <= {str}:
        return tuple(value)
    raise ValueError("a string is expected, or a list of strings")


def condition_values(value: Any) -> tuple[str, ...]:
    """Like `strings`, but also accepts numbers and booleans, and converts them to strings. Raises ValueError."""
    if type(value) is str:
        return (value,)
    values = value if isinstance(value, list) else [value]
    types = set(map(type, values))
    if not all(issubclass(kind, (str, bool)) for kind in types):
        raise ValueError("a condition's value is a string, a number or a boolean")
    if bool in types:
        return tuple(str(item).lower() if isinstance(item, bool) else str(item) for item in values)
    return tuple(map(str, values))


def read_actions(actions: Sequence[str], meter: Meter) -> Matcher:
    """Returns a matcher that tests whether a lower-case action is among `actions`. Raises ElementMalformed."""
    _check_actions(actions)
    return matches_any([(glob(fold(action)),) for action in actions], meter)


def own_actions(actions: Sequence[str], meter: Meter) -> tuple[tuple[str, ...], frozenset[str]]:
    """Returns the actions that can match a request to a region, and the services of the others.

    `GET_RESOURCES` replaces all patterns of the tagging API that match it. Raises ElementMalformed.
    """
    _check_actions(actions)
    services = [action.partition(":")[0].lower() for action in actions]
    others = frozenset(services) - OWN_SERVICES - {"*"}
    own = [
        action
        for action, service in zip(actions, services, strict=True)
        if service not in others or (service == "cloudtrail" and _names_trail_action(action, meter.unless_legacy()))
    ]
    of_tagging = (fold(action) for action, service in zip(actions, services, strict=True) if service == "tag")
    if "tag" in others and not meter.is_legacy and any(map(_GET_RESOURCES_PATTERNS.includes, of_tagging)):
        own.append(GET_RESOURCES)
    return tuple(own), others


def _names_trail_action(action: str, meter: Meter) -> bool:
    """Whether the pattern matches one of the few CloudTrail actions that a region serves."""
    pattern = glob(fold(action))
    if isinstance(pattern, str):
        return pattern in _TRAIL_ACTIONS
    meter.spend(READ_LIST_STEPS)
    return any(matches_any([(pattern,)], meter).each(_TRAIL_ACTIONS, meter))


def _check_actions(actions: Sequence[str]) -> None:
    if not actions:
        raise ElementMalformed("Policy statement must contain actions.")
    for action in filterfalse(_USUAL_ACTION.fullmatch, actions):
        vendor, colon, name = action.partition(":")
        if not colon:
            raise ElementMalformed("Actions/Conditions must be prefaced by a vendor, e.g., iam, sdb, ec2, etc.")
        if ":" in name:
            raise ElementMalformed("Actions/Condition can contain only one colon.")
        raise ElementMalformed(f"Vendor {vendor} is not valid")


def read_resources(
    resources: Sequence[str], find_variable: FindKey | None, meter: Meter, *, skip_other_services: bool
) -> list[Template]:
    """Parses the patterns of a Resource element. Raises ElementMalformed, or any exception of `parse`.

    With `skip_other_services`, other services' ARNs are only checked for syntax, because they never match.
    """
    if not resources:
        raise ElementMalformed("Policy statement must contain resources.")
    templates = []
    for text in resources:
        if text == "*":
            templates.append(EVERYTHING)
        elif skip_other_services and _OWN_ARN.match(text) is None:
            check_resources([text])
        else:
            templates.append(_resource(text, find_variable, meter))
    return templates


def check_resources(resources: Sequence[str]) -> None:
    """Raises ElementMalformed unless each resource is `*` or has the form of an ARN."""
    if not resources:
        raise ElementMalformed("Policy statement must contain resources.")
    for text in filterfalse(_USUAL_ARN.fullmatch, resources):
        if text != "*":
            _parts(text)


def _resource(text: str, find_variable: FindKey | None, meter: Meter) -> Template:
    if _USUAL_ARN.fullmatch(text):
        return (glob(text),)
    template = parse(":".join(_parts(text)), meter, wildcards=True, find_variable=find_variable)
    if "${" in text and any(isinstance(token, Variable) for part in split(template)[:-1] for token in part):
        raise ElementMalformed(f"Resource {text} has a variable before its last part")
    return template


def _parts(text: str) -> list[str]:
    """Validates an ARN pattern, and splits it into its six parts."""
    written = text.split(":", PARTS - 1)
    if len(written) == 1:
        raise ElementMalformed(f'Resource {text} must be in ARN format or "*".')
    if _PARTITION.fullmatch(written[1]) is None:
        arn = ":".join(("arn", *written[1:], *["*"] * (PARTS - len(written))))
        raise ElementMalformed(f'Partition "{written[1]}" is not valid for resource "{arn}".')
    if written[0] != "arn":
        raise ElementMalformed(f'Resource {text} must be in ARN format or "*".')
    if len(written) == 2 or _VENDOR.fullmatch(written[2]) is None:
        raise ElementMalformed("Resource vendor must be fully qualified and cannot contain regexes.")
    if len(written) < PARTS:
        if not text.endswith("*"):
            raise ElementMalformed("The policy failed legacy parsing")
        written += ["*"] * (PARTS - len(written))  # `arn:aws:kms:*` means all keys everywhere.
    if "${" not in text and not (_REGION.fullmatch(written[3]) and _ACCOUNT.fullmatch(written[4])):
        raise ElementMalformed("The policy failed legacy parsing")
    if written[2] == "iam":
        _check_iam_resource(text, region=written[3], path=written[5])
    return written


def _check_iam_resource(text: str, *, region: str, path: str) -> None:
    if region not in ("", "*"):
        raise ElementMalformed(f"IAM resource {text} cannot contain region information.")
    if path not in ("*", "root") and not path.startswith(_IAM_PATHS):
        raise ElementMalformed(f'IAM resource path must either be "*" or start with {", ".join(_IAM_PATHS)}.')
