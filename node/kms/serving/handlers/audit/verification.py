"""The handler of `VerifyTrail`, which checks the caller's audit files against their digests."""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema.audit.digests import load_audit_chain, load_digest_key
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire import trail
from keycluster.node.kms.audit.digests.content import digest_name
from keycluster.node.kms.audit.lookup_messages import VERIFICATION, NewestDigest, Verify
from keycluster.node.kms.audit.lookup_service import ReportParts
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.handlers.audit.lookup import read_trail

DAYS_DEFAULT: Final = 7


def verify_trail(call: Invocation, request: trail.VerifyTrailRequest) -> trail.VerifyTrailResponse:
    call.authorise()
    account, key = call.caller.account, load_digest_key(call.node.view)
    newest = None
    if (digest := load_audit_chain(call.node.view, account).newest) is not None:
        newest = NewestDigest(digest_name(call.node.region, account, digest), digest.sha256, digest.signature)
    query = Verify(
        account,
        call.node.now() / SECOND,
        request.days or DAYS_DEFAULT,
        None if key is None else key.public_key,
        newest,
    )
    report = read_trail(call, query, ReportParts)
    result = report.part(VERIFICATION, trail.VerifyTrailResponse)
    return trail.VerifyTrailResponse(status=report.status) if result is None else replace(result, status=report.status)


HANDLERS: Final[dict[str, Handler]] = {"VerifyTrail": verify_trail}
