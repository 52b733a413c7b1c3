"""`keycluster operator revoke` and `reinstate`, and the search for the person whom a command names."""

import argparse
import re
import sys

from keycluster.cli.common.connection import with_client
from keycluster.cli.common.output import CommandFailed, DetailedFailure, Output, printable, when
from keycluster.reports.listings import all_people
lazy from keycluster import KeyClient
lazy from keycluster.cluster.schema.iam.people import PERSON_PREFIX, person_id
lazy from keycluster.cluster.wire.admin import Person
lazy from keycluster.reports.command_lines import command
lazy from keycluster.reports.impacts.operators import UNKNOWN_PERSON, label


async def person_of(client: KeyClient, options: argparse.Namespace) -> Person:
    """Raises CommandFailed. With --issuer and --subject, the region needn't know the person."""
    text, token = options.person, (options.issuer, options.subject)
    if not all(token) if text is None else token != (None, None):
        raise CommandFailed("give either PERSON, or --issuer and --subject", status=2)
    people = await all_people(client)
    if text is None:
        unknown = Person(person=person_id(*token), issuer=options.issuer, subject=options.subject)
        return next((one for one in people if one.person == unknown.person), unknown)
    # An id is never taken for a name, because somebody could choose another person's id as their name.
    is_id = re.fullmatch(f"{PERSON_PREFIX}[0-9A-F]{{32}}", text)
    found = [one for one in people if text == (one.person if is_id else one.name)]
    if not found:
        hint = "see `keycluster operator list`; for somebody else, give --issuer and --subject"
        raise CommandFailed(f"nobody has signed on as an operator with the name or id {text}", hint=hint)
    if len(found) > 1:
        candidates = [
            f"{one.person}, {one.subject} at {one.issuer}, last login {when(one.last_login)}" for one in found
        ]
        message = f"several people have the name {text}"
        raise DetailedFailure(message, {"candidates": candidates}, hint="give the person's id")
    return found[0]


def revoke(options: argparse.Namespace, output: Output) -> None:
    async def act(client: KeyClient) -> tuple[Person, bool]:
        person = await person_of(client, options)
        return person, (await client.revoke_person(issuer=person.issuer, subject=person.subject)).is_known

    person, is_known = with_client(options, act)
    search = command("operator left-behind", person.person)
    lines = [
        f"{label(person)} is revoked: their sessions have ended, and they can't sign on",
        f"the access keys, grants and accounts that they created remain: {search}",
    ]
    output.result({**identifying(person), "IsKnown": is_known}, lines=list(map(printable, lines)))
    if not is_known and not output.json:
        print(f"warning: {UNKNOWN_PERSON}", file=sys.stderr)


def reinstate(options: argparse.Namespace, output: Output) -> None:
    async def act(client: KeyClient) -> Person:
        person = await person_of(client, options)
        if person.revoked is not None:  # Else no approval is needed.
            await client.reinstate_person(issuer=person.issuer, subject=person.subject)
        elif not person.bindings:
            raise CommandFailed(f"{label(person)} isn't revoked", hint="`keycluster operator list` shows who is")
        return person

    person = with_client(options, act)
    line = f"{label(person)} {'was not revoked' if person.revoked is None else 'can sign on again'}"
    output.result({**identifying(person), "WasRevoked": person.revoked is not None}, lines=[printable(line)])


def identifying(person: Person) -> dict[str, str | None]:
    return {"Person": person.person, "Name": person.name, "Issuer": person.issuer, "Subject": person.subject}
