"""Encrypts or decrypts a file with Tink's envelope encryption, in which the KMS key encrypts data keys."""

import os
import sys
from pathlib import Path

import boto3
from tink import aead
from tink.integration import awskms

aead.register()
uri = f"aws-kms://{os.environ['KEY']}"
remote = awskms.new_client(boto3_client=boto3.client("kms"), key_uri=uri).get_aead(uri)
envelope = aead.KmsEnvelopeAead(aead.aead_key_templates.AES256_GCM, remote)
if sys.argv[1] == "seal":
    Path("sealed").write_bytes(envelope.encrypt(Path("plain").read_bytes(), b"of the shop"))
else:
    Path("opened").write_bytes(envelope.decrypt(Path("sealed").read_bytes(), b"of the shop"))
