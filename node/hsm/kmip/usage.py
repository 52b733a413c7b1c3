"""The checks of keys and parameters that all of KMIP's cryptographic operations share."""

from typing import Final

from keycluster.node.hsm.kmip.attributes import Name
from keycluster.node.hsm.kmip.call import Call
from keycluster.node.hsm.kmip.fields import Fields, KmipRefusal, needed
from keycluster.node.hsm.kmip.objects import ManagedObject
from keycluster.node.hsm.kmip.spec import ResultReason, State, Tag, UsageMask

READING_STATES: Final = (State.ACTIVE, State.DEACTIVATED, State.COMPROMISED)
"""States in which a key may decrypt and verify. Data stays readable after its key is deactivated (KMIP 1.4, 3.22)."""


def check_may_use(call: Call, kept: ManagedObject, usage: UsageMask) -> None:
    """Raises `KmipRefusal` unless the key's usage mask, state and dates allow this use."""
    state, now_s = kept.state(call.now_s), call.now_s
    start, stop = kept.number(Name.PROCESS_START_DATE), kept.number(Name.PROTECT_STOP_DATE)
    if not (kept.number(Name.USAGE_MASK) or 0) & usage:
        raise KmipRefusal(ResultReason.PERMISSION_DENIED, "the key's usage mask doesn't allow this")
    protects = usage in (UsageMask.ENCRYPT, UsageMask.SIGN)
    fits = state is State.ACTIVE and (stop is None or now_s < stop) if protects else state in READING_STATES
    if not fits or (start is not None and now_s < start):
        raise KmipRefusal(ResultReason.PERMISSION_DENIED, "the key's state or dates don't allow this now")


def parameters_of(kept: ManagedObject, fields: Fields) -> Fields:
    """Returns the request's Cryptographic Parameters, or else the first ones stored with the object."""
    item = fields.one(Tag.CRYPTOGRAPHIC_PARAMETERS) or kept.value(Name.PARAMETERS)
    return Fields(needed(item, Tag.CRYPTOGRAPHIC_PARAMETERS))


def check_is_whole(fields: Fields) -> None:
    """Rejects multi-part (streaming) operations. A single part that is marked both first and last is accepted."""
    is_first, is_last = fields.boolean(Tag.INIT_INDICATOR), fields.boolean(Tag.FINAL_INDICATOR)
    if is_first is not is_last or fields.octets(Tag.CORRELATION_VALUE) is not None:
        raise KmipRefusal(ResultReason.FEATURE_NOT_SUPPORTED, "multi-part operations aren't supported")
