"""`keycluster operator list`."""

import argparse

from keycluster.cli.common.connection import with_client
from keycluster.cli.common.output import Output, Section, when
from keycluster.reports.access_keys import scope_of, state_of
from keycluster.reports.listings import all_operators
lazy from keycluster.cluster.wire.admin import AccessKeyEntry, OperatorBinding, Person


def show(options: argparse.Namespace, output: Output) -> None:
    bindings, people, keys = with_client(options, all_operators)
    if output.json:
        output.result({"Bindings": bindings, "People": people, "AccessKeys": keys})
        return
    output.sections(
        Section(
            ["BINDING", "SCOPE", "CLAIM", "ISSUER", "AUDIENCE", "CREATOR", "CREATED"],
            [*map(_binding_row, bindings)],
            if_empty="no bindings: `keycluster operator bind` creates one",
        ),
        Section(
            ["PERSON", "STATE", "BINDINGS", "LAST LOGIN", "ID", "SUBJECT", "ISSUER"],
            [*map(_person_row, people)],
            if_empty="nobody has signed on as an operator",
        ),
        Section(
            ["PERMANENT KEY", "SCOPE", "STATE", "NAME", "CREATOR", "EXPIRES", "LAST USE"],
            [*map(_key_row, keys)],
            if_empty="no active permanent keys",
        ),
    )


def _binding_row(one: OperatorBinding) -> list[str]:
    claim = f"{one.claim_name}={one.claim_value}"
    return [one.name, scope_of(one), claim, one.issuer, one.audience, one.creator, when(one.created)]


def _person_row(one: Person) -> list[str]:
    state, bindings = "-" if one.revoked is None else "revoked", ", ".join(one.bindings) or "-"
    return [one.name or "-", state, bindings, when(one.last_login), one.person, one.subject, one.issuer]


def _key_row(key: AccessKeyEntry) -> list[str]:
    origin = key.name or "-", key.creator or "-"
    return [key.access_key_id, scope_of(key), state_of(key), *origin, when(key.expires), when(key.last_used)]
