"""Copies of audit records for other accounts' trails: what they leave out, and the rate limit for rejected calls.

Anyone who knows a key's ARN or a role's name can be denied access to it. Without a limit they could flood its owner's
trail, and push the owner's own records out of retention.
"""

from collections import Counter
from typing import Final, NamedTuple

from msgspec.structs import replace

from keycluster.cluster.schema.audit.journal import REGION_ACCOUNT
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.node.kms.audit.record import AuditRecord

COPIES_MAX: Final = 100
"""Maximum copies per calling account, owner, process and `RefusalCounter` period (a minute). The rest are only counted.
"""
KINDS_MAX: Final = 4_096
"""Maximum number of `OmittedCopy` counters. Beyond it, omitted copies are no longer counted per key or role."""
_SHOWN_OF_REGION: Final = ("AccessKeyId", "Account")
"""The response fields in a tenant's copy of the region's own write. The others describe nodes."""


def tenants_copy(record: AuditRecord, account: str, number: int) -> AuditRecord:
    """Returns the record of an operator's or the region's write for an account that the write concerns.

    Lists of accounts keep only this one, so that a link doesn't reveal the region's other tenants.
    """
    names = OPERATIONS[record.operation].recorded if record.parameters else ()
    parameters = tuple(
        [one for one in value if one == account] if value and name.endswith("accounts") else value
        for name, value in zip(names, record.parameters, strict=True)
    )
    shown = record.shown
    if record.is_region and shown:
        shown = {name: shown[name] for name in _SHOWN_OF_REGION if name in shown}
    elif shown:  # Some of the bindings may be other accounts'.
        shown = {name: value for name, value in shown.items() if name != "RemovedBindings"}
    return replace(
        record,
        account=account,
        number=number,
        access_key_id="",
        parameters=parameters,
        shown=shown,
        shared_by=record.account or REGION_ACCOUNT,
        shared_number=record.number,
    )


class OmittedCopy(NamedTuple):
    """Identifies a counter of rejected calls whose records weren't copied to the resource owner's trail."""

    owner: str
    guest: str
    """The calling account. Empty for callers with an identity token or a certificate."""
    resource: str
    code: str


class CopyLimit:
    """Limits how many records of rejected calls are copied to resource owners per period, and counts the rest."""

    def __init__(self) -> None:
        self._copies = Counter[tuple[str, str, bool]]()
        self._omitted = Counter[OmittedCopy]()

    def admit(self, copy: OmittedCopy, *, is_verified: bool = True) -> bool:
        """Returns whether to copy a rejected call's record to the resource's owner. If not, the call is counted.

        Callers without valid credentials have a separate limit. Otherwise their flood would hide the use of a revoked
        certificate.
        """
        sender = copy.owner, copy.guest, is_verified
        if self._copies[sender] < COPIES_MAX:
            self._copies[sender] += 1
            return True
        if copy not in self._omitted and len(self._omitted) >= KINDS_MAX:
            copy = copy._replace(resource="")
        self._omitted[copy] += 1
        return False

    def end_period(self) -> list[tuple[OmittedCopy, int]]:
        """Returns the counts of omitted copies, and resets the limit."""
        omitted = sorted(self._omitted.items())
        self._copies.clear()
        self._omitted.clear()
        return omitted
