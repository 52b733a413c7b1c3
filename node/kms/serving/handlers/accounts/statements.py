"""The handler of `SignAccountStatement`, which signs an account's state, head and evidence for its export."""

from typing import Final

import msgspec

from keycluster.cluster.schema.audit.digests import load_audit_chain, load_digest_key
from keycluster.cluster.types import SECOND, AccountId
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import KMSInternalException, NotFoundException
from keycluster.node.kms.audit.digests.signing_key import open_digest_key
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction
from keycluster.node.kms.serving.handlers.accounts.descriptions import description_of
from keycluster.node.kms.serving.handlers.audit.digests import audit_head


async def sign_account_statement(
    node: OperatorContext, call: OperatorCall[admin.SignAccountStatementRequest]
) -> admin.SignAccountStatementResponse:
    account = AccountId(call.request.account)
    described = await description_of(node, account)
    if described.state is None:
        raise NotFoundException(f"There is no account {account}")
    record, newest = await node.read(lambda view: (load_digest_key(view), load_audit_chain(view, account).newest))
    if record is None:
        raise KMSInternalException("The region has no signing key yet. Try again.")
    statement = admin.AccountStatement(
        format=admin.STATEMENT_FORMAT,
        region=node.context.region,
        time=node.context.now() / SECOND,
        account=account,
        name=described.name,
        state=described.state,
        created=described.created,
        closes_at=described.closes_at,
        erasure=described.erasure,
        head=None if newest is None else audit_head(node, account, newest),
        files_sha256=call.request.files_sha256,
    )
    # The key also signs digests and removal notes. Their signed texts never begin with a brace.
    text, key = msgspec.json.format(msgspec.json.encode(statement)), open_digest_key(node.context.keyring, record)
    signature = await node.compute(lambda: key.sign(text))
    return admin.SignAccountStatementResponse(statement=text, signature=signature, public_key=record.public_key)


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {"SignAccountStatement": sign_account_statement}
