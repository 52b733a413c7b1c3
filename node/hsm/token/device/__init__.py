"""A member's *device*: a tenant's PKCS #11 token, which needs to support only AES-CBC (docs/hsm/hardware.md).

A *device key* is an AES key that the tenant created there. CBC never reports a wrong key, so a device key is identified
by its label and its *check value*, a hash of its ciphertext for a fixed input.

client.py    `Device`, which a member uses: queue, batches, deadlines and restarts
messages.py  requests to the worker, and their responses
worker.py    the child process that loads the module, and tests the check value with each batch
"""
