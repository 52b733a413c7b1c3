"""Request handlers for bindings and people."""

from typing import Final

import msgspec

from keycluster.cluster.schema.iam.people import PersonRecord
from keycluster.cluster.schema.records import Table, decode_record
from keycluster.cluster.schema.region.operators import (
    BindingRecord,
    BindOperator,
    ReinstatePerson,
    RevokePerson,
    UnbindOperator,
    load_bindings,
)
from keycluster.cluster.types import SECOND, AccountId
from keycluster.cluster.wire import admin
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction

PEOPLE_PAGE_DEFAULT: Final = 100


async def bind_operator(
    node: OperatorContext, call: OperatorCall[admin.BindOperatorRequest]
) -> admin.BindOperatorResponse:
    asked = call.request
    terms = asked.name, asked.issuer, asked.audience, asked.claim_name, asked.claim_value, asked.scope
    body = BindOperator(*terms, AccountId(asked.account or call.caller.account), asked.accounts_max or 0)
    return admin.BindOperatorResponse(binding=_entry(decode_record(await node.propose(call, body), BindingRecord)))


def _entry(binding: BindingRecord) -> admin.OperatorBinding:
    return admin.OperatorBinding(
        name=binding.name,
        issuer=binding.issuer,
        audience=binding.audience,
        claim_name=binding.claim,
        claim_value=binding.value,
        scope=binding.scope,
        account=binding.account,
        created=binding.created / SECOND,
        creator=binding.creator,
        accounts_left=binding.accounts_left if binding.scope == "accounts" else None,
    )


async def unbind_operator(
    node: OperatorContext, call: OperatorCall[admin.UnbindOperatorRequest]
) -> admin.UnbindOperatorResponse:
    await node.propose(call, UnbindOperator(call.request.name))
    return admin.UnbindOperatorResponse()


async def list_operator_bindings(
    node: OperatorContext, call: OperatorCall[admin.ListOperatorBindingsRequest]
) -> admin.ListOperatorBindingsResponse:
    return admin.ListOperatorBindingsResponse(bindings=tuple(map(_entry, (await node.read(load_bindings)).values())))


async def revoke_person(
    node: OperatorContext, call: OperatorCall[admin.RevokePersonRequest]
) -> admin.RevokePersonResponse:
    response = await node.propose(call, RevokePerson(call.request.issuer, call.request.subject))
    return msgspec.msgpack.decode(response, type=admin.RevokePersonResponse)


async def reinstate_person(
    node: OperatorContext, call: OperatorCall[admin.ReinstatePersonRequest]
) -> admin.ReinstatePersonResponse:
    response = await node.propose(call, ReinstatePerson(call.request.issuer, call.request.subject))
    return msgspec.msgpack.decode(response, type=admin.ReinstatePersonResponse)


async def list_people(node: OperatorContext, call: OperatorCall[admin.ListPeopleRequest]) -> admin.ListPeopleResponse:
    limit, after = call.request.limit or PEOPLE_PAGE_DEFAULT, call.request.marker
    rows = await node.read(
        lambda view: view.scan(Table.PEOPLE, after=after.encode() if after else None, limit=limit + 1)
    )
    people = tuple(
        admin.Person(
            person=one.id,
            issuer=one.issuer,
            subject=one.subject,
            name=one.name or None,
            bindings=one.bindings,
            last_login=one.last_login / SECOND or None,
            revoked=one.revoked / SECOND or None,
        )
        for one in (decode_record(row, PersonRecord) for _, row in rows[:limit])
    )
    return admin.ListPeopleResponse(people=people, next_marker=people[-1].person if rows[limit:] else None)


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {
    "BindOperator": bind_operator,
    "UnbindOperator": unbind_operator,
    "ListOperatorBindings": list_operator_bindings,
    "RevokePerson": revoke_person,
    "ReinstatePerson": reinstate_person,
    "ListPeople": list_people,
}
