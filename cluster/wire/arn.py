"""Parses ARNs. The patterns in policies have a parser of their own, `policies/arns.py`."""

from typing import NamedTuple


class Arn(NamedTuple):
    """The parts of `arn:PARTITION:SERVICE:REGION:ACCOUNT:RESOURCE`. Only the resource may contain colons."""

    partition: str
    service: str
    region: str
    account: str
    resource: str

    @classmethod
    def parse(cls, text: str, *, any_prefix: bool = False) -> Arn | None:
        """Returns None unless the text begins with `arn:` and has six parts. The parts aren't validated.

        `any_prefix` is for the role of AssumeRole: `apply` has always denied a misspelt prefix, like an unknown role.
        """
        prefix, *parts = text.split(":", len(cls._fields))
        return cls(*parts) if len(parts) == len(cls._fields) and (prefix == "arn" or any_prefix) else None

    @classmethod
    def of(cls, text: str, *, any_prefix: bool = False) -> Arn:
        """Parses an ARN that is known to be well-formed. Raises ValueError otherwise."""
        if (arn := cls.parse(text, any_prefix=any_prefix)) is None:
            raise ValueError(f"{text!r} is not an ARN")
        return arn

    @property
    def kind(self) -> str:
        """The type of the resource, such as `key`, `role` or `root`."""
        return self.resource.partition("/")[0]

    @property
    def name(self) -> str:
        """The resource without its type and path: a key's id, or the name of a user, role or session."""
        return self.resource.rpartition("/")[2]


def account_of(text: str) -> str:
    """Returns the account in an ARN, or "" for any other text."""
    return arn.account if (arn := Arn.parse(text)) else ""


def resource_of(text: str) -> str:
    """Shortens an ARN to its resource, such as `user/alice`. Returns any other text unchanged."""
    return arn.resource if (arn := Arn.parse(text)) else text


def any_session(principal: str) -> str:
    """Replaces the session's name in a role session's ARN by `*`. Returns any other principal unchanged."""
    is_session = principal.startswith("arn:") and resource_of(principal).startswith("assumed-role/")
    return f"{principal.rpartition('/')[0]}/*" if is_session else principal
