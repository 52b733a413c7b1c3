"""Uses boto3. Like all programs here, it encrypts `plain` to `sealed`, or decrypts that to `opened`, with key $KEY."""

import os
import sys
from pathlib import Path

import boto3

kms, key = boto3.client("kms"), os.environ["KEY"]
if sys.argv[1] == "seal":
    Path("sealed").write_bytes(kms.encrypt(KeyId=key, Plaintext=Path("plain").read_bytes())["CiphertextBlob"])
else:
    Path("opened").write_bytes(kms.decrypt(CiphertextBlob=Path("sealed").read_bytes())["Plaintext"])
