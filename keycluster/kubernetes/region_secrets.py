"""The Kubernetes objects through which the chart's pods share their region's credentials and addresses.

The operator Secret and the backup Secret each hold `endpoints.json` and `ca.pem`, and a ConfigMap holds `ca.pem` for
clients. Helm creates all three empty. The region counts as founded once the operator Secret has its endpoints file.
"""

import json
from collections.abc import Sequence
from typing import Any, Final

from keycluster.kubernetes.api_client import KubernetesApi, Record
from keycluster.node.kms.upkeep.identity.access_keys import AccessKeySecret
from keycluster.node.kms.upkeep.membership.endpoint_node import EndpointNode

ENDPOINTS: Final = "endpoints.json"
CA: Final = "ca.pem"
FOUNDER: Final = "founder"
"""The id of the node that founded the region."""
CANDIDATE: Final = "candidate"
"""The id of the node that wants to found the region. It is unique to a volume."""
EMPTY: Final = "empty."
"""With a pod's name: the candidate to which that pod has confirmed that its volume is empty."""
ATTEMPT: Final = "attempt"


class RegionSecrets:
    """Reads and updates the three objects. Every method may raise `ApiError`, and can be called again afterwards."""

    def __init__(self, api: KubernetesApi, *, operator: str, backup: str, ca: str) -> None:
        self._api = api
        self.operator_name, self._backup_name, self._ca_name = operator, backup, ca

    def read(self) -> Record:
        """Returns the operator Secret. The other methods fail if it has been updated since."""
        return self._api.secret(self.operator_name)

    def confirm_empty(self, operator: Record, pod: str) -> None:
        """Tells the current candidate, if there is one, that this pod has no node."""
        if CANDIDATE in operator.data:
            operator.data[EMPTY + pod] = operator.data[CANDIDATE]
            self._api.update(operator)

    def unconfirmed(self, operator: Record, *, candidate: str, pods: Sequence[str]) -> list[str]:
        """Announces the candidate, and returns the pods that haven't confirmed an empty volume to it."""
        operator.data[CANDIDATE] = candidate
        self._api.update(operator)
        return [pod for pod in pods if operator.data.get(EMPTY + pod) != candidate]

    def fence(self, operator: Record, nonce: str) -> None:
        """Updates the Secret, so that an earlier `publish` that timed out can't take effect later."""
        operator.data[ATTEMPT] = nonce
        self._api.update(operator)

    def publish_founded(
        self, operator: Record, *, region: str, node: EndpointNode, account: str, key: AccessKeySecret, ca: str
    ) -> None:
        """Stores a new region's credentials, and discards any earlier region's access key for backups."""
        backup = self._api.secret(self._backup_name)
        backup.data = {}
        self._api.update(backup)
        operator.data = {FOUNDER: node.id}
        content = {"regions": {region: {"nodes": [node.as_json()]}}, "account": account}
        self.publish(operator, content | _fields(key), ca)

    def publish(self, operator: Record, endpoints: dict[str, Any], ca: str) -> None:
        """Stores an operator's endpoints file and the CA certificate. The last update is the commit point."""
        public = self._api.config_map(self._ca_name)
        public.data = {CA: ca}
        self._api.update(public)
        operator.data |= {ENDPOINTS: _text(endpoints | {"ca_file": CA}), CA: ca}
        self._api.update(operator)

    def add_node(
        self, operator: Record, *, region: str, node: EndpointNode, backup_key: AccessKeySecret | None
    ) -> None:
        """Lists a node in both endpoints files, in place of any earlier node at its address."""
        content = json.loads(operator.data[ENDPOINTS])
        others = [other for other in content["regions"][region]["nodes"] if other["native"] != node.native]
        content["regions"][region]["nodes"] = sorted([*others, node.as_json()], key=lambda entry: entry["id"])
        operator.data[ENDPOINTS] = _text(content)
        self._api.update(operator)
        backup = self._api.secret(self._backup_name)
        if backup_key is not None:
            own = {"account": content["account"], "ca_file": CA} | _fields(backup_key)
        elif ENDPOINTS in backup.data:
            own = json.loads(backup.data[ENDPOINTS])
        else:
            return
        backup.data = {ENDPOINTS: _text(own | {"regions": content["regions"]}), CA: operator.data[CA]}
        self._api.update(backup)

    def has_backup_key(self) -> bool:
        return ENDPOINTS in self._api.secret(self._backup_name).data


def _fields(key: AccessKeySecret) -> dict[str, Any]:
    return {"access_key_id": key.access_key_id, "secret_access_key": key.secret}


def _text(content: dict[str, Any]) -> str:
    return json.dumps(content, indent=2) + "\n"
