"""Test callers for a region: users with policies, roles to assume, and an issuer of identity tokens.

    callers = Callers(region)
    admin = callers.user("admin", allow("*"))
    clerk = callers.role("clerk", allow("kms:Encrypt"))
    clerk.boto3("kms").encrypt(…)

Everything is set up through the public APIs: with boto3 and the root user's access key, and with an operator's client.
"""

import os
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import boto3
import trio
from botocore.config import Config

from keycluster import KeyClient
from keycluster.cluster.types import SECOND, ClusterTime
from tests.support.identity_machine import trust_policy, web_trust_policy
from tests.support.policy_region import allow, policy
from tests.support.region.dev_region import HOST, REGION, DevRegion
from tests.support.token_issuer import AUDIENCE, URL, TokenIssuer, key_set

ACCOUNT = "123456789012"
ROOT = f"arn:aws:iam::{ACCOUNT}:root"


@dataclass(frozen=True, slots=True)
class Credentials:
    """Credentials and an endpoint, in the form that AWS's tools need."""

    endpoint: str
    ca_file: str
    access_key_id: str
    secret_access_key: str
    session_token: str = ""

    @property
    def variables(self) -> dict[str, str]:
        """Returns a program's whole environment. It needs no credential files or metadata service."""
        token = {"AWS_SESSION_TOKEN": self.session_token} if self.session_token else {}
        return {
            **surroundings(self.endpoint, self.ca_file),
            "AWS_ACCESS_KEY_ID": self.access_key_id,
            "AWS_SECRET_ACCESS_KEY": self.secret_access_key,
            **token,
        }

    def boto3(self, service: str = "kms", **settings: Any) -> Any:
        """A client that doesn't retry by itself."""
        return boto3.client(
            service,
            region_name=REGION,
            endpoint_url=self.endpoint,
            aws_access_key_id=self.access_key_id,
            aws_secret_access_key=self.secret_access_key,
            aws_session_token=self.session_token or None,
            verify=self.ca_file,
            config=Config(retries={"total_max_attempts": 1}, connect_timeout=5, read_timeout=30, **settings),
        )


def surroundings(endpoint: str, ca_file: str) -> dict[str, str]:
    """Returns the environment for an AWS tool, without inherited AWS or proxy settings.

    The region's node is set as the proxy for all other hosts, and rejects such requests.
    """
    kept = {
        name: value
        for name, value in os.environ.items()
        if not name.upper().startswith(("AWS_", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"))
    }
    return {
        **kept,
        "AWS_ENDPOINT_URL": endpoint,
        "AWS_CA_BUNDLE": ca_file,
        "AWS_REGION": REGION,
        "AWS_DEFAULT_REGION": REGION,
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "AWS_EC2_METADATA_DISABLED": "true",
        "SOPS_DISABLE_VERSION_CHECK": "true",
        "HTTP_PROXY": endpoint,
        "HTTPS_PROXY": endpoint,
        "NO_PROXY": HOST,
    }


class Callers:
    def __init__(self, region: DevRegion) -> None:
        self._region = region
        content = region.read()
        self.endpoint = region.nodes()[0].aws
        self.ca_file: str = content["ca_file"]
        self.root = self._credentials(content["access_key_id"], content["secret_access_key"])
        self._iam = self.root.boto3("iam")
        self._traveller: Credentials | None = None

    def user(self, name: str, *statements: dict[str, Any]) -> Credentials:
        """Creates a user whose policy has these statements."""
        self._iam.create_user(UserName=name)
        self._iam.put_user_policy(UserName=name, PolicyName="own", PolicyDocument=policy(*statements))
        made = self._iam.create_access_key(UserName=name)["AccessKey"]
        return self._credentials(made["AccessKeyId"], made["SecretAccessKey"])

    def role(self, name: str, *statements: dict[str, Any]) -> Credentials:
        """Creates a role with these statements. Returns a session assumed by a user who has no other permission."""
        arn = self.make_role(name, trust_policy({"AWS": ROOT}), *statements)
        self._traveller = self._traveller or self.user("traveller", allow("sts:AssumeRole"))
        taken = self._traveller.boto3("sts").assume_role(RoleArn=arn, RoleSessionName="test")["Credentials"]
        return self._credentials(taken["AccessKeyId"], taken["SecretAccessKey"], taken["SessionToken"])

    def web_role(self, name: str, *statements: dict[str, Any]) -> str:
        """Creates a role that the holder of `identity_token` may assume, and returns its ARN."""
        return self.make_role(name, web_trust_policy(), *statements)

    def make_role(self, name: str, trusting: str, *statements: dict[str, Any]) -> str:
        """Creates a role and returns its ARN."""
        arn: str = self._iam.create_role(RoleName=name, AssumeRolePolicyDocument=trusting)["Role"]["Arn"]
        if statements:
            self._iam.put_role_policy(RoleName=name, PolicyName="own", PolicyDocument=policy(*statements))
        return arn

    def identity_token(self) -> str:
        """Returns a service account token, as Kubernetes mounts it into a pod, and registers its issuer."""
        issuer = TokenIssuer()

        async def register() -> None:
            async with KeyClient.from_endpoints(self._region.endpoints_file) as client:
                await client.register_issuer(url=URL, audiences=[AUDIENCE], keys=key_set(issuer))

        trio.run(register)
        now = ClusterTime(int(datetime.now(UTC).timestamp()) * SECOND)
        return issuer.token(issuer.claims(now))

    def _credentials(self, access_key_id: str, secret: str, session_token: str = "") -> Credentials:
        return Credentials(self.endpoint, self.ca_file, access_key_id, secret, session_token)
