"""Signs requests with botocore at a chosen time. Its own `add_auth` always uses the current time."""

from datetime import UTC, datetime

from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest


def sign_at(request: AWSRequest, signer: SigV4Auth, *, at_s: float) -> None:
    """Adds the headers that `add_auth` would have added at `at_s`, in seconds since 1970."""
    request.context["timestamp"] = datetime.fromtimestamp(at_s, UTC).strftime("%Y%m%dT%H%M%SZ")
    signer._modify_request_before_signing(request)
    canonical = signer.canonical_request(request)
    signature = signer.signature(signer.string_to_sign(request, canonical), request)
    signer._inject_signature_to_request(request, signature)
