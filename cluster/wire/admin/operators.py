"""Requests and responses for operators who sign on: bindings, people and sessions."""

from typing import Annotated

from keycluster.cluster.wire.admin.fields import AccessKeyIdText, AccountText, IssuerText
from keycluster.cluster.wire.constraints import Length, OneOf, Pattern, Range
from keycluster.cluster.wire.shape import Shape, UnixSeconds

BINDING_NAME = r"[a-z0-9][a-z0-9._-]{0,63}"
BindingName = Annotated[str, Pattern(rf"^{BINDING_NAME}$")]
BoundScope = Annotated[str, OneOf("read", "backup", "daily", "accounts", "audit", "custody")]
SubjectText = Annotated[str, Length(1, 1024)]


class BindOperatorRequest(Shape, frozen=True, kw_only=True):
    name: BindingName
    issuer: IssuerText
    """The URL of a registered issuer."""
    audience: Annotated[str, Length(1, 255)]
    """The client id that operators' tokens are addressed to."""
    claim_name: Annotated[str, Length(1, 255)]
    """The name of a token's claim, such as `groups` or `sub`."""
    claim_value: Annotated[str, Length(1, 1024)]
    """One of the claim's values must be exactly this."""
    scope: BoundScope
    """`custody` is `daily`, and under a quorum may also request the commands that affect custody."""
    account: AccountText | None = None
    """The account whose audit trail records the sessions' calls. The default is the caller's."""
    accounts_max: Annotated[int, Range(1, 1_000_000)] | None = None
    """The number of accounts that all its sessions may create. Required with the scope `accounts`, and only then."""


class OperatorBinding(Shape, frozen=True, kw_only=True):
    name: str
    issuer: str
    audience: str
    claim_name: str
    claim_value: str
    scope: str
    account: str
    created: UnixSeconds
    creator: str
    """The person or the access key that created it."""
    accounts_left: int | None = None


class BindOperatorResponse(Shape, frozen=True, kw_only=True):
    binding: OperatorBinding


class UnbindOperatorRequest(Shape, frozen=True, kw_only=True):
    name: BindingName


class UnbindOperatorResponse(Shape, frozen=True, kw_only=True):
    """The binding is gone, and so are its sessions and their unused join tokens."""


class ListOperatorBindingsRequest(Shape, frozen=True, kw_only=True):
    """Has no fields."""


class ListOperatorBindingsResponse(Shape, frozen=True, kw_only=True):
    bindings: tuple[OperatorBinding, ...]


class RevokePersonRequest(Shape, frozen=True, kw_only=True):
    issuer: IssuerText
    subject: SubjectText
    """The claim `sub` of the person's tokens."""


class RevokePersonResponse(Shape, frozen=True, kw_only=True):
    person: str
    """The person's id."""
    is_known: bool
    """Whether the person has signed on as an operator, or had a session. If not, the subject may be mistyped."""


class ReinstatePersonRequest(Shape, frozen=True, kw_only=True):
    issuer: IssuerText
    subject: SubjectText


class ReinstatePersonResponse(Shape, frozen=True, kw_only=True):
    person: str


class ListPeopleRequest(Shape, frozen=True, kw_only=True):
    limit: Annotated[int, Range(1, 1000)] | None = None
    """The maximum number of entries in the response. The default is 100."""
    marker: AccessKeyIdText | None = None
    """The previous response's `next_marker`."""


class Person(Shape, frozen=True, kw_only=True):
    person: str
    """An id that is derived from the issuer and the subject. ListGrantsMadeBy accepts it as an access key id."""
    issuer: str
    subject: str
    name: str | None = None
    """The name in the person's latest identity token. Two people can have the same name."""
    bindings: tuple[str, ...] = ()
    """The names of the bindings that the person has used, including removed ones."""
    last_login: UnixSeconds | None = None
    revoked: UnixSeconds | None = None


class ListPeopleResponse(Shape, frozen=True, kw_only=True):
    people: tuple[Person, ...]
    next_marker: str | None = None
    """Absent on the last page."""


class StartOperatorSessionRequest(Shape, frozen=True, kw_only=True):
    web_identity_token: Annotated[str, Length(4, 20_000)]
    scope: BoundScope | None = None
    """Required if the token's bindings have several scopes."""
    login_secret: Annotated[bytes, Length(16, 64)] | None = None
    """Random bytes that the client repeats at each renewal. Officers' approvals hold for all sessions with the same."""


class StartOperatorSessionResponse(Shape, frozen=True, kw_only=True):
    access_key_id: str
    secret_access_key: str
    expiration: UnixSeconds
    """At most an hour after the token was issued."""
    seconds: int
    """The time until `expiration`, for a client whose clock may be wrong."""
    scope: str
    binding: str
    name: str
    person: str
    account: str


class EndSessionRequest(Shape, frozen=True, kw_only=True):
    """Has no fields."""


class EndSessionResponse(Shape, frozen=True, kw_only=True):
    """No node of the region accepts the session any more."""
