"""The constrained field types that operators' requests share."""

from typing import Annotated

from keycluster.cluster.wire.constraints import Length, OneOf, Pattern, Range

NodeIdText = Annotated[str, Length(1, 64), Pattern(r"^[a-zA-Z0-9_.-]+$")]
AzText = Annotated[str, Length(1, 64), Pattern(r"^[a-zA-Z0-9_.-]+$")]
RoleText = Annotated[str, OneOf("voter", "learner")]
AccountText = Annotated[str, Pattern(r"^[0-9]{12}$")]
QuotaNumber = Annotated[int, Range(0, 2**53 - 1)]
IssuerText = Annotated[str, Length(9, 255), Pattern(r"^https://[!-~]+$")]
AccessKeyIdText = Annotated[str, Length(16, 128), Pattern(r"^[A-Za-z0-9_]+$")]
