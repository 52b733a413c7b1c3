"""Replays, in a restored region, the revocations that were made after its backup (docs/reference/replay.md).

A revocation is an update that can take access away, such as disabling a key or narrowing a policy.

- `writes`: reads the writes since the backup from the audit trail
- `effects`: classifies each API operation that writes, and turns its audit record into revocations
- `steps`: the form of those revocations
- `accounts`: the same as `effects` for accounts and the guardrail
- `certificates`: the same for trust anchors, profiles and CRLs
- `suspensions`: follows each account through its suspensions
- `plan`: drops the revocations that a later write undid

`region confirm-restore` runs these. Nodes apply each revocation (`node/kms/serving/handlers/replay/revocations.py`),
and use `node/kms/serving/policy_narrowing` to intersect a restored policy with the one that replaced it.
"""
