"""The parts of the HSM link protocol that both KMS nodes and HSM nodes run: its client, signed records and CA chain.

The messages are in `cluster/wire/`. This package is outside `node/hsm/`, so that a KMS node loads nothing from there.
"""
