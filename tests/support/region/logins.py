"""Prepares a region for `keycluster login`, and edits a stored login so that a test needn't wait for its renewal."""

import json
from contextlib import contextmanager
from pathlib import Path

from keycluster import SyncKeyClient
from keycluster.client import system
from keycluster.client.sign_on import device_flow
from tests.support.console.device_provider import CLIENT_ID, device_provider
from tests.support.identity_machine import trust_policy
from tests.support.policy_region import allow, policy
from tests.support.token_issuer import key_set


def role_for_group(client, issuer: str, name: str, group: str, path: str = "/") -> str:
    """Creates a role that may do everything, for the members of a group. Returns its ARN."""
    account, host = client.sts.get_caller_identity().account, issuer.removeprefix("https://")
    federated = {"Federated": f"arn:aws:iam::{account}:oidc-provider/{host}"}
    trust = json.loads(trust_policy(federated, "sts:AssumeRoleWithWebIdentity"))
    trust["Statement"][0]["Condition"] = {"ForAnyValue:StringEquals": {f"{host}:groups": group}}
    role = client.iam.create_role(role_name=name, path=path, assume_role_policy_document=json.dumps(trust)).role
    client.iam.put_role_policy(role_name=name, policy_name="all", policy_document=policy(allow("*")))
    return role.arn


class LoginFile:
    """The only login below a state directory."""

    def __init__(self, state: Path) -> None:
        self.directory = state / "keycluster/logins"

    @property
    def path(self) -> Path:
        [path] = self.directory.glob("*.json")
        return path

    def read(self) -> dict:
        return json.loads(self.path.read_text())

    @property
    def key_id(self) -> str:
        return self.read()["session"]["access_key_id"]

    def pass_time(self, seconds: float, *, clocks: tuple[str, ...] = ("machine", "date")) -> None:
        """Moves all readings of these clocks into the past. The region still accepts the session."""

        def moved(fields: dict) -> dict:
            return fields | {name: fields[name] - seconds for name in clocks if name in fields}

        self.path.write_text(json.dumps(json.loads(self.path.read_text(), object_hook=moved)))

    def shorten_session(self, seconds: float) -> None:
        """Makes clients believe that the session lasts this long. A role's shortest one has 15 minutes."""
        content = self.read()
        content["session"]["seconds"] = seconds
        self.path.write_text(json.dumps(content))


@contextmanager
def company_provider(cli, region, monkeypatch):
    """Its person may sign on with company.json: with the scope custody, or in the role `developer`."""
    monkeypatch.setenv("XDG_STATE_HOME", str(Path("state").absolute()))
    monkeypatch.setattr(device_flow, "sleep", lambda _: None)
    monkeypatch.setattr(system, "disable_core_dumps", lambda: None)
    with device_provider() as provider, SyncKeyClient.from_endpoints(region.endpoints_file, timeout=60) as root:
        root.register_issuer(url=provider.url, audiences=[CLIENT_ID], keys=key_set(provider.signer))
        role_for_group(root, provider.url, "developer", "developers")
        cli.ok(f"operator bind custodians --issuer {provider.url} --group developers --scope custody")
        Path("provider.pem").write_text(provider.ca_pem)
        login = f"--oidc-issuer {provider.url} --oidc-client-id {CLIENT_ID} --oidc-ca provider.pem"
        cli.ok(f"endpoints export company.json {login}")
        yield provider
