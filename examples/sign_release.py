"""Signs a release with a key that never leaves the region. Anybody can verify the signature with OpenSSL.

keycluster dev --dir my-region    # in another shell; wait until the region is serving
python examples/sign_release.py my-region/endpoints.json app-1.0.tar.gz

It writes app-1.0.tar.gz.sig and app-1.0.tar.gz.pem. Publish the public key once, and separately from the releases:
an attacker who can replace a download could also replace a key stored next to it.
"""

import base64
import hashlib
import subprocess
import sys
from pathlib import Path

import trio

from keycluster import KeyClient, errors

KEY = "alias/example-releases"


async def sign(endpoints: str, digest: bytes) -> tuple[bytes, bytes]:
    """Returns the signature and the public key. The key is created for the first release."""
    async with KeyClient.from_endpoints(endpoints) as client:
        try:
            public = await client.get_public_key(key_id=KEY)
        except errors.NotFoundException:
            made = await client.create_key(key_spec="ECC_NIST_P256", key_usage="SIGN_VERIFY", description="releases")
            await client.create_alias(alias_name=KEY, target_key_id=made.key_metadata.key_id)
            public = await client.get_public_key(key_id=KEY)
        signed = await client.sign(
            key_id=public.key_id, message=digest, message_type="DIGEST", signing_algorithm="ECDSA_SHA_256"
        )
    return signed.signature, public.public_key


def main(endpoints: str, release: str) -> None:
    with open(release, "rb") as file:
        digest = hashlib.file_digest(file, "sha256").digest()  # Only these 32 bytes are sent to the region.
    signature, public_key = trio.run(sign, endpoints, digest)
    Path(f"{release}.sig").write_bytes(signature)
    pem = b"-----BEGIN PUBLIC KEY-----\n" + base64.encodebytes(public_key) + b"-----END PUBLIC KEY-----\n"
    Path(f"{release}.pem").write_bytes(pem)

    # Verifying needs only the public key, and no access to the region.
    check = ["openssl", "dgst", "-sha256", "-verify", f"{release}.pem", "-signature", f"{release}.sig", release]
    print(*check, flush=True)
    subprocess.run(check, check=True)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    main(sys.argv[1], sys.argv[2])
