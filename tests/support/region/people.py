"""People with identity tokens from a made-up provider, whose sessions are saved as endpoints files."""

import json
import time
from dataclasses import replace
from pathlib import Path

from keycluster import SyncKeyClient, read_endpoints
from keycluster.client.login import NO_ACCESS_KEY
from keycluster.cluster.types import SECOND
from tests.support.token_issuer import TokenIssuer

PROVIDER, CLIENT_ID = "https://login.example.com", "keycluster"


def token_of(subject: str, group: str, **claims: object) -> str:
    issuer = TokenIssuer()
    claims = {"iss": PROVIDER, "aud": CLIENT_ID, "sub": subject, "groups": [group]} | claims
    return issuer.token(issuer.claims(int(time.time()) * SECOND, **claims))


def anonymous(endpoints_file: Path) -> SyncKeyClient:
    return SyncKeyClient(replace(read_endpoints(endpoints_file), credentials=NO_ACCESS_KEY), timeout=60)


def sign_on(endpoints_file: Path, subject: str, group: str, *, role: str = "", **claims: object) -> str:
    """Starts a session as an operator or in a role. Returns the option that makes a command use it."""
    token = token_of(subject, group, **claims)
    with anonymous(endpoints_file) as client:
        if role:
            terms = {"role_arn": role, "role_session_name": "login", "web_identity_token": token}
            key = client.sts.assume_role_with_web_identity(**terms).credentials
        else:
            key = client.start_operator_session(web_identity_token=token)
    path = endpoints_file.with_name(f"{key.access_key_id}.json")
    secrets = {"access_key_id": key.access_key_id, "secret_access_key": key.secret_access_key}
    path.touch(0o600)
    path.write_text(json.dumps(json.loads(endpoints_file.read_text()) | secrets))
    return f"--endpoints {path}"
