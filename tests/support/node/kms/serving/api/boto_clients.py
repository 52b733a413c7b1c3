"""boto3 clients for IAM and STS, signed and unsigned."""

from collections.abc import Callable
from typing import Any

import boto3
import pytest
from botocore import UNSIGNED
from botocore.config import Config
from botocore.exceptions import ClientError

from tests.support.context_on_memory import REGION
from tests.support.node.kms.serving.api.region import ACCESS_KEY, SECRET


def client(service: str, url: str, *, key: str = ACCESS_KEY, secret: str = SECRET, token: str | None = None) -> Any:
    return boto3.client(
        service,
        endpoint_url=url,
        region_name=REGION,
        aws_access_key_id=key,
        aws_secret_access_key=secret,
        aws_session_token=token,
        config=Config(retries={"max_attempts": 1, "mode": "standard"}, read_timeout=10),
    )


def stranger(url: str) -> Any:
    config = Config(retries={"max_attempts": 1, "mode": "standard"}, read_timeout=10, signature_version=UNSIGNED)
    return boto3.client("sts", endpoint_url=url, region_name=REGION, config=config)


def refusal(call: Callable[..., Any], **members: Any) -> tuple[str, int]:
    """Returns the error code and HTTP status of a boto3 call that must fail."""
    with pytest.raises(ClientError) as failure:
        call(**members)
    response = failure.value.response
    assert len(response["ResponseMetadata"]["RequestId"]) == 36
    return str(response["Error"]["Code"]), int(response["ResponseMetadata"]["HTTPStatusCode"])
