"""A real MinIO server on loopback."""

import json
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import boto3
import pytest
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from tests.support.node.common.system.s3_server import without_proxies
from tests.support.ports import free_address
from tests.support.processes import ServerProcess
from tests.support.programs import program

USER, PASSWORD, REGION = "minio-root", "minio-root-password", "us-east-1"


class Minio:
    """Accesses a MinIO server as its root user."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._session = boto3.Session(USER, PASSWORD, region_name=REGION)
        self.s3 = self._client("s3")
        self.variables = {
            "AWS_ENDPOINT_URL_S3": f"http://{address}",
            "AWS_ACCESS_KEY_ID": USER,
            "AWS_SECRET_ACCESS_KEY": PASSWORD,
        }
        """The environment with which Keycluster accesses the server."""

    def _client(self, service: str) -> Any:
        config = Config(retries={"total_max_attempts": 1}, proxies={})
        return self._session.client(service, endpoint_url=f"http://{self._address}", config=config)

    def is_ready(self) -> bool:
        with suppress(BotoCoreError, ClientError):
            return bool(self.s3.list_buckets())
        return False

    def names(self, bucket: str) -> set[str]:
        return set(self.sizes(bucket))

    def sizes(self, bucket: str) -> dict[str, int]:
        pages = self.s3.get_paginator("list_objects_v2").paginate(Bucket=bucket)
        return {found["Key"]: found["Size"] for page in pages for found in page.get("Contents", [])}

    def requests(self, bucket: str) -> int:
        """Returns the number of requests that the bucket has had, by MinIO's own count."""
        with closing(HTTPConnection(self._address, timeout=30)) as connection:
            connection.request("GET", f"/minio/metrics/v3/bucket/api/{bucket}")
            lines = connection.getresponse().read().decode().splitlines()
        return round(sum(float(line.split()[-1]) for line in lines if line.startswith("minio_bucket_api_total{")))

    def variables_allowing(self, *actions: str) -> dict[str, str]:
        """Returns `variables` with temporary credentials that allow only these actions."""
        statement = {"Effect": "Allow", "Action": actions, "Resource": "arn:aws:s3:::*"}
        credentials = self._client("sts").assume_role(
            RoleArn="arn:aws:iam::123456789012:role/ignored",
            RoleSessionName="test",
            Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement]}),
        )["Credentials"]
        return self.variables | {
            "AWS_ACCESS_KEY_ID": credentials["AccessKeyId"],
            "AWS_SECRET_ACCESS_KEY": credentials["SecretAccessKey"],
            "AWS_SESSION_TOKEN": credentials["SessionToken"],
        }

    def set_quota(self, bucket: str, size: int) -> None:
        """Sets a bucket's quota in bytes, as `mc quota set` does. 0 removes it.

        MinIO measures a bucket's usage only every few minutes, but rejects an object above the quota immediately.
        """
        path = f"/minio/admin/v3/set-bucket-quota?bucket={bucket}"
        body = json.dumps({"quota": size, "size": size, "quotatype": "hard"}).encode()
        request = AWSRequest("PUT", f"http://{self._address}{path}", data=body)
        S3SigV4Auth(self._session.get_credentials(), "s3", REGION).add_auth(request)
        connection = HTTPConnection(self._address, timeout=30)
        try:
            connection.request("PUT", path, body, dict(request.headers))
            response = connection.getresponse()
            assert response.status == 200, response.read()
        finally:
            connection.close()


def use_variables(monkeypatch: pytest.MonkeyPatch, variables: dict[str, str]) -> None:
    """Gives these credentials to all processes that the test starts from now on."""
    without_proxies(monkeypatch)
    for name in ("AWS_SESSION_TOKEN", "AWS_REGION", "AWS_DEFAULT_REGION", "AWS_CA_BUNDLE"):
        monkeypatch.delenv(name, raising=False)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)


@contextmanager
def minio_server(folder: Path, *buckets: str, address: str = "") -> Iterator[Minio]:
    """Runs a server with these buckets. Its data and its log are in `folder`."""
    address = address or free_address()
    variables = {"MINIO_ROOT_USER": USER, "MINIO_ROOT_PASSWORD": PASSWORD, "HOME": str(folder)}
    variables |= {"MINIO_UPDATE": "off", "MINIO_BROWSER": "off", "MINIO_PROMETHEUS_AUTH_TYPE": "public"}
    words = ("server", "--quiet", "--address", address, folder / "minio")
    with ServerProcess(*words, log=folder / "minio.log", program=(program("minio"),), env=variables) as server:
        minio = Minio(address)
        server.wait_until(minio.is_ready)
        for bucket in buckets:
            minio.s3.create_bucket(Bucket=bucket)
        yield minio
