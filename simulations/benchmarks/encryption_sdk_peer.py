"""Encrypts or decrypts a file with the AWS Encryption SDK, in its signed suite and with Keycluster's frame size.

Usage: python -m keycluster.simulations.benchmarks.encryption_sdk_peer encrypt|decrypt KEY_ARN FROM TO
"""

import sys
from pathlib import Path

import aws_encryption_sdk

from keycluster.client.envelope.format import FRAME_BYTES_DEFAULT


def main(mode: str, key_arn: str, source: str, sink: str) -> None:
    provider = aws_encryption_sdk.StrictAwsKmsMasterKeyProvider(key_ids=[key_arn])
    settings = {"frame_length": FRAME_BYTES_DEFAULT} if mode == "encrypt" else {}
    sdk = aws_encryption_sdk.EncryptionSDKClient()
    with (
        Path(source).open("rb") as given,
        Path(sink).open("wb") as made,
        sdk.stream(mode=mode, source=given, key_provider=provider, **settings) as stream,
    ):
        while portion := stream.read(FRAME_BYTES_DEFAULT):  # The SDK copies its buffer for each frame of a read.
            made.write(portion)


if __name__ == "__main__":
    main(*sys.argv[1:])
