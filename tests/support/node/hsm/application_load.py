"""An application that signs, and creates and deletes keys, until the file `stop` exists. Any failure ends it.

    PYTHON application_load.py CREDENTIALS PASSWORD

It uses only the API of release 0.8.0, so that either release can run it. It prints a line for each round.
"""

import sys
from pathlib import Path

from keycluster.client.hsm.client import HsmClient
from keycluster.client.hsm.credentials import read_credentials
from keycluster.client.hsm.signing import sign_digest
from keycluster.cluster.wire.hsm_applications import Attributes
from keycluster.cluster.wire.hsm_mechanisms import Hash, KeyType, Usage


def main(credentials: str, password: str) -> None:
    with HsmClient(read_credentials(Path(credentials))) as client:
        client.log_in(client.credentials.user, password)
        first = client.generate_key(KeyType.P256, Usage.SIGN, Attributes("first"))
        while not Path("stop").exists():
            key = client.generate_key(KeyType.P256, Usage.SIGN, Attributes("temporary"))
            for each in (first, key) * 5:
                sign_digest(client, each, bytes(32), Hash.SHA256)
            client.delete(key.name)
            print("round", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
