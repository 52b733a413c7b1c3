"""The OIDC issuers that sign tokens for all customers of a service, and the claims that identify one customer.

The list is part of the replicated format: it can change only with a new region version.

Sources: IAM User Guide, "Identity-provider controls for shared OIDC providers"; for the forms of the claims,
`Shared-Issuers.json` in AWS's repository aws-samples/resource-control-policy-examples.
"""

import re
from typing import Final, NamedTuple


class TenantClaim(NamedTuple):
    """A condition key whose value identifies a customer of a shared issuer."""

    key: str
    """The key's name in `condition_keys.py`."""
    example: str
    prefix: re.Pattern[str] | None = None
    """Matches a value up to the end of the customer's name, after which wildcards are safe. If None, they never are."""
    is_customisable: bool = False
    """Whether customers can leave their name out of the value. Then even an exact value must match `prefix`."""


def _subject(
    example: str, prefix: str = r"[^:]+:[^:/]+[:/]", *, is_customisable: bool = False
) -> tuple[TenantClaim, ...]:
    return (TenantClaim("oidc:sub", example, re.compile(prefix), is_customisable),)


def _audience(example: str) -> tuple[TenantClaim, ...]:
    return (TenantClaim("oidc:aud", example),)


# A repository can choose the claims that its subject consists of. A name may be followed by `@` and its id.
_GITHUB: Final = _subject(
    "repo:OWNER/REPOSITORY:*",
    r"(?:[^:]+:[^:]*:)*(?:repo|(?:repository|repository_owner|enterprise)(?:_id)?|(?:job_)?workflow_ref):[^:/@]+[:/@]",
    is_customisable=True,
)
_TURBONOMIC: Final = (
    "oidc.op1.openshiftapps.com/2c51blsaqa9gkjt0o9rt11mle8mmropu",
    "oidc.op1.openshiftapps.com/2f785sojlpb85i7402pk3qogugim5nfb",
    "rh-oidc.s3.us-east-1.amazonaws.com/22ejnvnnturfmt6km08idd0nt4hekbn7",
    "rh-oidc.s3.us-east-1.amazonaws.com/23e3sd27sju1hoou6ohfs68vbno607tr",
    "rh-oidc.s3.us-east-1.amazonaws.com/23ne21h005qjl3n33d8dui5dlrmv2tmg",
    "rh-oidc.s3.us-east-1.amazonaws.com/24jrf12m5dj7ljlfb4ta2frhrcoadm26",
)

SHARED_ISSUERS: Final[dict[str, tuple[TenantClaim, ...]]] = {
    "agent.buildkite.com": _subject("organization:ORGANIZATION:*"),
    "api.pulumi.com/oidc": _audience("ORGANIZATION"),
    "app.terraform.io": _subject("organization:ORGANIZATION:*"),
    "cognito-identity.amazonaws.com": _audience("IDENTITY-POOL-ID"),
    "gitlab.com": _subject("project_path:GROUP/PROJECT:*"),
    "oidc-configuration.audit-log.githubusercontent.com": (TenantClaim("oidc:sub", "https://github.com/ENTERPRISE"),),
    "oidc.codefresh.io": _subject("account:ACCOUNT:*"),
    "oidc.vercel.com": _audience("https://vercel.com/TEAM"),
    "proidc.upbound.io": _subject("mcp:ORGANIZATION/*"),
    "sandboxes.cloud": _audience("ORGANIZATION"),
    "scalr.io": _subject("account:ACCOUNT:*"),
    "sts.windows.net/33e01921-4d64-4f8c-a055-5bdaffd5e33d": (
        TenantClaim("sts:RoleSessionName", "MicrosoftSentinel_WORKSPACE-ID"),
    ),
    "studio.datachain.ai/api": _subject("credentials:TEAM/*"),
    "token.actions.githubusercontent.com": (
        *_GITHUB,
        TenantClaim("oidc:job_workflow_ref", "OWNER/REPOSITORY/*", re.compile(r"[^/]+/")),
    ),
    "tokens.cloud.shisho.dev": _subject("job:ORGANIZATION:*"),
    "vstoken.actions.githubusercontent.com": _GITHUB,
    **dict.fromkeys(_TURBONOMIC, _subject("system:serviceaccount:TENANT:*", r"system:serviceaccount:[^:]+:")),
}
"""By the issuer's URL without `https://` and any final slash. A trust policy must restrict one of the claims."""
