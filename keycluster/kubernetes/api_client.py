"""A minimal blocking client of the Kubernetes API, for a process in a pod."""

import base64
import http.client
import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Self

from keycluster.host.dialling.trust import trusting
from keycluster.host.files import read_file
from keycluster.host.text import read_text
from keycluster.kubernetes.errors import SetupError

SERVICE_ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
REQUEST_S_MAX: Final = 15.0
RESPONSE_BYTES_MAX: Final = 4 << 20  # etcd stores objects of up to 1.5 MiB.


class ApiError(Exception):
    """A request failed, or an update conflicted with another one. The message never contains an object's data."""


@dataclass(repr=False, slots=True)
class Record:
    """A Secret or a ConfigMap with string values. Modify `data`, and then call `KubernetesApi.update`."""

    path: str
    resource: dict[str, Any]
    data: dict[str, str]


class KubernetesApi:
    def __init__(self, host: str, port: int, credentials: Path) -> None:
        """`credentials` is a directory with a service account's `token`, `ca.crt` and `namespace`."""
        self._host, self._port, self._credentials = host, port, credentials

    @classmethod
    def in_pod(cls, variables: Mapping[str, str]) -> Self:
        """Finds the API server in a container's environment variables. Raises SetupError."""
        host, port = variables.get("KUBERNETES_SERVICE_HOST"), variables.get("KUBERNETES_SERVICE_PORT", "")
        if not host or not port.isdecimal():
            raise SetupError("this command runs in a pod: KUBERNETES_SERVICE_HOST or _PORT is not set")
        return cls(host, int(port), SERVICE_ACCOUNT)

    def node_labels(self, name: str) -> Mapping[str, str]:
        return dict(self._request("GET", f"/api/v1/nodes/{name}")["metadata"].get("labels", {}))

    def secret(self, name: str) -> Record:
        record = self._read("secrets", name)
        record.data = {key: base64.b64decode(value).decode(errors="replace") for key, value in record.data.items()}
        return record

    def config_map(self, name: str) -> Record:
        return self._read("configmaps", name)

    def update(self, record: Record) -> None:
        """Stores the record's data, unless another client has updated it since it was read (compare-and-swap)."""
        data = record.data
        if record.resource["kind"] == "Secret":
            data = {key: base64.b64encode(value.encode()).decode() for key, value in data.items()}
        if data != record.resource.get("data", {}):
            record.resource = self._request("PUT", record.path, {**record.resource, "data": data})

    def _read(self, resources: str, name: str) -> Record:
        path = f"/api/v1/namespaces/{self._credential('namespace')}/{resources}/{name}"
        resource = self._request("GET", path)
        return Record(path, resource, dict(resource.get("data", {})))

    def _credential(self, name: str) -> str:
        # Read each time: the kubelet replaces the token.
        return read_text(read_file(self._credentials / name), lenient=True).strip()

    def _request(self, method: str, path: str, body: object = None) -> dict[str, Any]:
        tls = trusting(file=self._credentials / "ca.crt")
        headers = {"Authorization": f"Bearer {self._credential('token')}", "Content-Type": "application/json"}
        connection = http.client.HTTPSConnection(self._host, self._port, timeout=REQUEST_S_MAX, context=tls)
        try:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            content = response.read(RESPONSE_BYTES_MAX)
        except (OSError, http.client.HTTPException) as error:
            raise ApiError(f"{method} {path}: no response from the Kubernetes API: {error}") from None
        finally:
            connection.close()
        try:
            document = dict(json.loads(content))
        except ValueError, TypeError:
            raise ApiError(f"{method} {path}: status {response.status}, and no JSON object") from None
        if response.status != http.client.OK:
            raise ApiError(f"{method} {path}: {document.get('message', response.status)}")
        return document
