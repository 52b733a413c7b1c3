"""Names and response types of the CloudTrail operations that the AWS API serves.

Source: CloudTrail's API model in botocore (2013-11-01, JSON 1.1).
"""

from base64 import b64encode
from typing import Final

from msgspec import Struct, field

from keycluster.cluster.wire.trail import EventResource
from keycluster.node.kms.audit.digests.content import TRAIL, TrailPlace
from keycluster.node.kms.audit.digests.signing_key import fingerprint_of

SERVICE: Final = b"cloudtrail"
TARGET_PREFIX: Final = b"com.amazonaws.cloudtrail.v20131101.CloudTrail_20131101."


class Trail(Struct, frozen=True, rename="pascal", omit_defaults=True):
    name: str
    s3_bucket_name: str
    home_region: str
    trail_arn: str = field(name="TrailARN")
    s3_key_prefix: str = ""
    log_file_validation_enabled: bool = field(default_factory=lambda: True)
    is_multi_region_trail: bool = field(default_factory=lambda: False)  # A factory keeps the default in the response.


class DescribeTrailsResponse(Struct, frozen=True):
    trails: tuple[Trail, ...] = field(name="trailList")


class PublicKey(Struct, frozen=True, rename="pascal"):
    value: str
    """Base64 of PKCS #1, DER."""
    fingerprint: str


class ListPublicKeysResponse(Struct, frozen=True):
    keys: tuple[PublicKey, ...] = field(name="PublicKeyList")


class AwsEvent(Struct, frozen=True, rename="pascal", omit_defaults=True, kw_only=True):
    """The fields of `TrailEvent` that CloudTrail has."""

    event_id: str
    event_name: str
    read_only: str
    access_key_id: str | None = None
    event_time: float
    event_source: str
    username: str | None = None
    resources: tuple[EventResource, ...]
    cloud_trail_event: str


class AwsLookupEventsResponse(Struct, frozen=True, rename="pascal", omit_defaults=True):
    events: tuple[AwsEvent, ...]
    next_token: str | None = None


def trail_arn(region: str, account: str, *, partition: str = "aws") -> str:
    return f"arn:{partition}:cloudtrail:{region}:{account}:trail/{TRAIL}"


def trail_of(region: str, account: str, place: TrailPlace, *, partition: str = "aws") -> Trail:
    """Returns an account's trail in the form that DescribeTrails uses."""
    return Trail(
        name=TRAIL,
        s3_bucket_name=place.bucket,
        home_region=region,
        trail_arn=trail_arn(region, account, partition=partition),
        s3_key_prefix=place.prefix.removesuffix("/"),
    )


def public_key_of(public_key: bytes) -> PublicKey:
    """Converts a public key (PKCS #1, DER) to the form that ListPublicKeys uses."""
    return PublicKey(b64encode(public_key).decode(), fingerprint_of(public_key))
