"""Expensive policies of every element, operator, condition key and service prefix, derived from the catalogues."""

from collections.abc import Iterator
from itertools import product

from keycluster.cluster.policies import KEYS
from keycluster.cluster.policies.conditions import ALL, ANY, IF_EXISTS
from keycluster.cluster.policies.operators import OPERATORS
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.node.kms.serving.handlers.audit.trails import TRAIL_HANDLERS
from tests.support.expensive_requests import MANY_NAMES, NAME, PAIR, SHAPES, SPELLINGS, Build, Shape, deny

ACTIONS = {one.action for one in (*OPERATIONS.values(), *(row[0] for row in TRAIL_HANDLERS)) if one.action}
PREFIXES = sorted({action.partition(":")[0] for action in ACTIONS} | {"s3"})
"""The prefix of each service that a region offers, and of one that it doesn't."""

_STRINGS = {
    "literals": lambda n: [f"x{number}" for number in range(n)],
    "suffixes": lambda n: [f"*{number}" for number in range(n)],
    "searches": lambda n: [f"*e?{number}*" for number in range(n)],
    "variables": lambda n: [f"${{aws:userid}}{number}" for number in range(n)],
    "one of wildcards": lambda n: ["?*" * 2 * n + "!"],
    "one of Latin-1": lambda n: ["É" * n],
}
_TYPED = {
    "numbers": lambda n: [str(1_000 + number) for number in range(n)],
    "booleans": lambda n: ["true"] * n,
    "IPv4": lambda n: [f"1.1.{number // 256}.{number % 256}" for number in range(n)],
    "IPv6": lambda n: [f"::{number:x}" for number in range(n)],
}
_NEVER = {"Null": {"aws:userid": "true"}}
"""The last condition of a Deny, so that all others are evaluated and the request goes on."""


def _element(element: str, start: str, strings) -> Build:
    def build(n):
        statement = deny(Condition=_NEVER)
        statement.pop(element.removeprefix("Not"), None)
        values = [start + text for text in strings(n)]
        values += ["arn:aws:kms:*:*:key/none"] * (element == "Resource")  # Otherwise the Deny could never apply.
        return [statement | {element: {"AWS": values} if "Principal" in element else values}]

    return build


def _condition(operator: str, key: str, start: str, strings) -> Build:
    def build(n):
        tested = {key: [start + text for text in strings(n)]}
        return [
            deny(Condition={"Null": tested | _NEVER["Null"]} if operator == "Null" else {operator: tested} | _NEVER)
        ]

    return build


def _shapes() -> Iterator[tuple[str, Shape]]:
    for prefix, negation, (name, strings) in product(PREFIXES, ("", "Not"), _STRINGS.items()):
        for element, start in (("Action", f"{prefix}:"), ("Resource", f"arn:*:{prefix}:*:*:role/")):
            yield f"{negation}{element} of {prefix}, {name}", Shape(_element(negation + element, start, strings))
    for prefix in PREFIXES:
        yield f"statements of {prefix}", Shape(lambda n, p=prefix: [deny(Action=f"{p}:*{one}") for one in range(n)])
    for element in ("Principal", "NotPrincipal"):
        yield element, Shape(_element(element, "", lambda n: [f"{number:012}" for number in range(n)]))
    yield "Sid", Shape(lambda n: [deny(Sid='"[' * n, Condition=_NEVER)])
    for name, operator in OPERATORS.items():
        start = "a:*:a:a:a:" if name.startswith("Arn") else ""
        value = start + ("e" * 200 if operator.has_variables else "1::" if "Address" in name else "9999")
        for form, strings in (_STRINGS if operator.has_variables else _TYPED).items():
            for written, key, context in (
                (name, PAIR + NAME, {NAME: value}),
                (name + IF_EXISTS, PAIR + NAME, dict.fromkeys(SPELLINGS[:8], value)),
                ((ALL if operator.is_negated else ANY) + name, PAIR[:-1] + "Keys", MANY_NAMES),
            ):
                yield f"{written}, {form}", Shape(_condition(written, key, start, strings), context)
    yield "Null", Shape(_condition("Null", PAIR + NAME, "", _TYPED["booleans"]))
    for key in KEYS.values():
        pattern = "*0?0?0?0" if key.name.endswith("Account") else "*!"
        condition = {f"{ANY}StringLike": {key.name + (key.separator and f"{key.separator}a"): pattern}}
        yield f"statements on {key.name}", Shape(lambda n, condition=condition: [deny(Condition=condition)] * n)


GENERATED: dict[str, Shape] = SHAPES | dict(_shapes())
"""Includes combinations that the parser rejects, such as a date operator with addresses."""
