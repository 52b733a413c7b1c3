"""Applies the commands with which an operator overrides accounts' policies: the guardrail, and a key policy's reset."""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster.authorisation.guardrail import check_only_denies, read_new_guardrail
from keycluster.cluster.authorisation.issuer_claims import check_issuers
from keycluster.cluster.schema.accounts.guardrail import GuardrailRecord, ResetKeyPolicy, SetGuardrail
from keycluster.cluster.schema.iam.services import key_manager
from keycluster.cluster.schema.keys.records import load_key
from keycluster.cluster.schema.records import ONLY_ROW, StateReader, Table, store
from keycluster.cluster.state_machine.transition import Handlers, Transition
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import ConflictException, NotFoundException


def set_guardrail(transition: Transition, body: SetGuardrail) -> None:
    if body.policy is not None:
        check_guardrail(transition.state, body.policy, transition.version)
    put_guardrail(transition, body.policy)


def check_guardrail(state: StateReader, text: str, version: int) -> None:
    """Raises LimitExceededException or MalformedPolicyDocumentException."""
    document = read_new_guardrail(text, version)
    check_issuers(state, document, version)
    check_only_denies(document)


def put_guardrail(transition: Transition, text: str | None) -> None:
    if text is None:
        transition.state.delete(Table.GUARDRAIL, ONLY_ROW)
    else:
        store(transition.state, Table.GUARDRAIL, ONLY_ROW, GuardrailRecord(text, transition.now))
    transition.region = replace(transition.region, has_guardrail=text is not None)
    store(transition.state, Table.REGION, ONLY_ROW, transition.region)


def reset_key_policy(transition: Transition, body: ResetKeyPolicy) -> admin.ResetKeyPolicyResponse:
    key = load_key(transition.state, body.key_id)
    if key is None:
        raise NotFoundException(f"There is no key {body.key_id}")
    if key_manager(key) == "AWS":
        raise ConflictException(f"Key {key.key_id} is an AWS managed key, whose policy is fixed")
    transition.change_key(key, policy=None, policy_names=(), shared_with=())
    return admin.ResetKeyPolicyResponse(arn=transition.arn(key))


HANDLERS: Final[Handlers] = {SetGuardrail: set_guardrail, ResetKeyPolicy: reset_key_policy}
