"""Code that both KMS nodes and HSM nodes use to talk to an HSM node: the client, signed records and the CA chain.

The messages are in `cluster/wire/`. `node/hsm/__init__.py` defines the terms.
"""
