"""Encrypts or decrypts a file with the AWS Encryption SDK."""

import os
import sys
from pathlib import Path

import aws_encryption_sdk

sdk = aws_encryption_sdk.EncryptionSDKClient()
provider = aws_encryption_sdk.StrictAwsKmsMasterKeyProvider(key_ids=[os.environ["KEY"]])
if sys.argv[1] == "seal":
    Path("sealed").write_bytes(sdk.encrypt(source=Path("plain").read_bytes(), key_provider=provider)[0])
else:
    Path("opened").write_bytes(sdk.decrypt(source=Path("sealed").read_bytes(), key_provider=provider)[0])
