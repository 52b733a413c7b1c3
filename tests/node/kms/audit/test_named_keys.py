"""Which key a CloudTrail record names."""

import json

import pytest

from keycluster.node.kms.audit.cloudtrail import FIRST_LINK, CloudTrailWriter, render
from keycluster.node.kms.audit.record import AuditRecord, RequestOrigin

ACCOUNT, KEY = "123456789012", "1234abcd-12ab-34cd-56ef-1234567890ab"
ARN = f"arn:aws:kms:us-east-1:{ACCOUNT}:key/{KEY}"


@pytest.mark.parametrize(
    ("operation", "fields", "expected"),
    [
        ("Encrypt", {"resource": ARN}, ARN),
        ("GetKeyLastUsage", {"resource": KEY, "parameters": (ARN,)}, ARN),
        ("Decrypt", {"error": "DisabledException", "message": f"{ARN} is disabled."}, ARN),
        ("Decrypt", {"error": "InvalidCiphertextException"}, None),
    ],
)
def test_event_names_its_key_by_the_arn_or_not_at_all(operation: str, fields: dict[str, str], expected: str) -> None:
    """A refused Decrypt too, whose request need not name the key: auditors look for who still needs a disabled key."""
    record = AuditRecord(ACCOUNT, 1, 0, operation, "", "", RequestOrigin(), **fields)  # type: ignore[arg-type]
    event = json.loads(render(record, CloudTrailWriter("us-east-1", "n1", "life"), FIRST_LINK))
    assert [resource["ARN"] for resource in event.get("resources", [])] == ([expected] if expected else [])
