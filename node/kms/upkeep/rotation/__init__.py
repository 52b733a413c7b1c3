"""Rotates the region's own keys: domain key generations, CAs and certificates (docs/operate/maintenance.md).

The leader proposes each step (`rotator.py`). Every node follows independently, based on its applied state
(`domain_keys.py`, `certificates.py`).

A domain key's rotation has three steps. The leader activates a new generation (`ActivateDomainKey`), re-encrypts all
secrets under it, and at least ten minutes later retires the old one (`RetireDomainKey`), which each node then erases.
At most four generations are in use, so a fifth retires the oldest early. A retirement invalidates the pagination
markers and the remembered credentials of retried requests that the generation protected.

Removing a node starts a rotation, so that whoever gets its machine can't decrypt key material that is generated later,
or a later copy of another node's disk. With its disk and its seal, they still get all material that the node held.

A node's certificates last 10 years. It renews them after 5, and when a CA gets a new key, so a node that was offline
for up to ten years can rejoin if one of its peers remains. Peers accept certificates from the `peer` CA's former key
for 30 days, or while a node lacks a new one. That only lets an excluded node learn why: peers pin each other's keys.
"""
