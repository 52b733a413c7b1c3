"""The progress and the result of an encryption or a decryption."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from keycluster.client.envelope.format import Suite

Progress = Callable[[int], None]
"""Called on the event loop after each chunk, with the number of bytes read so far."""


@dataclass(frozen=True, slots=True)
class EnvelopeResult:
    """Describes a message that has been completely encrypted, or decrypted and verified."""

    key_id: str
    """The ARN of the KMS key that wraps the message's data key, in the region that encrypted or decrypted it.
    With `failover_regions`, decryption always reports the related key in the client's own region."""
    encryption_context: Mapping[str, str]
    """The caller's pairs, without the public key that the format adds."""
    suite: Suite
    plaintext_bytes: int
    message_bytes: int
