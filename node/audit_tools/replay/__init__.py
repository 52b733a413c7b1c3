"""Repeats, in a restored region, the revocations that were made after its backup (docs/restore-replay.md).

- `writes`: reads the writes since the backup from the audit trail
- `effects`: classifies each write of the catalogue, and turns its record into revocations
- `plan`: drops the revocations that a later write undid
- `narrowing`, `statements`: intersect a restored policy with the policy that replaced it

`keycluster confirm-restore` runs the first three. Nodes run the last two, in `node/operations/handlers/replay.py`.
"""
