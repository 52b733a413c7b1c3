"""One row of the catalogue of operations (`operations.py`), and the words that it is written in."""

import re
from dataclasses import dataclass
from enum import Enum, StrEnum

from keycluster.cluster.wire.errors import KmsError


class Service(StrEnum):
    """Whose operation it is: one of AWS's services, or Keycluster itself."""

    KMS = "kms"
    IAM = "iam"
    STS = "sts"
    KEYCLUSTER = "keycluster"


class Plane(Enum):
    """Which way a request goes through a node."""

    DATA = "data"
    """Uses a key. Answered at once from applied state, under the lease (rule L3)."""
    READ = "read"
    """Describes or lists. The answer waits until what it saw is applied everywhere (rule L10)."""
    WRITE = "write"
    """Changes the region's state: a command goes through the log, and the answer is what applying it gave."""
    OPERATOR = "operator"
    """Acts on the region itself: at the native API only, with an operator's access key only."""


class KeyStates(Enum):
    """The rows that AWS's table of key states comes down to."""

    ANY = "any"
    NOT_PENDING = "not pending deletion"
    SWITCHABLE = "not pending deletion or import"
    ENABLED = "enabled"
    SWITCHED_ON = "enabled or unavailable"
    PENDING = "pending deletion"


@dataclass(frozen=True, slots=True)
class Operation:
    """One row of the catalogue."""

    name: str
    """By which everything here knows it, native requests too. Operations of IAM and STS have their service before it,
    like `iam:CreateUser`: IAM and operators both have a CreateAccessKey."""
    plane: Plane
    key_states: KeyStates | None
    """The states in which a key allows the operation. None: it acts on no key in particular."""
    unavailable: type[KmsError]
    """What a node answers that can't know whether it is current: HTTP 500, to be retried at another node."""
    summary: str
    action: str
    """What a policy must allow."""
    destination_action: str | None = None
    """ReEncrypt: the same for the key that it encrypts under."""
    clearances: int = 1
    """How many times a handler must have checked the caller's rights: once for each key that the operation acts on."""
    aliases: bool = False
    """Whether the key may be named by an alias."""
    recorded: tuple[str, ...] = ()
    """The members of a request that its audit record shows. No other ever gets there."""
    service: Service = Service.KMS
    refused: tuple[str, ...] = ()
    """The members of a request that stand for what isn't offered here. A request that uses one is refused: it asks for
    fewer rights, or for a check, that it wouldn't get."""
    is_signed: bool = True
    """False: anybody may call it, without an access key. What the request says has to prove who asks."""
    hides_its_time: bool = False
    """Whether all its answers come the same time after their requests: how long it took would tell whether another
    account has a key."""

    @property
    def is_aws(self) -> bool:
        """Whether it is AWS's. Our own are served at the native API only."""
        return self.service is not Service.KEYCLUSTER

    @property
    def title(self) -> str:
        """The name without the service: AWS's own, as in `X-Amz-Target: TrentService.<title>` and `Action=<title>`."""
        return self.name.rpartition(":")[2]

    @property
    def function(self) -> str:
        """The name of its handlers and of the client's method."""
        return re.sub(r"(?<=[a-z])(?=[A-Z])", "_", self.title).lower()
