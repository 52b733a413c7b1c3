"""The PKCS #11 library (docs/hsm/pkcs11.md).

The module that an application loads is p11-kit's client. It starts `keycluster hsm pkcs11 serve` and forwards each call
over that process's standard input and output.

server.py      reads requests, runs those that wait for an HSM in threads, and writes responses
library.py     one method per PKCS #11 function; sessions and login
objects.py     the objects that this process sees, their handles, and changes to them
templates.py   validates the templates of new objects
attributes.py  presents an HSM's keys and certificates as PKCS #11 objects
operations.py  signing, verification, encryption, decryption and digests in progress
block_modes.py AES-CBC and AES-CTR, which return output as the input arrives
mechanisms.py  the supported mechanisms and their parameters
rpc.py         p11-kit's wire format, without I/O
types.py       templates and `Pkcs11Error`; `cluster/wire/pkcs11.py` has the standard's constants
"""
