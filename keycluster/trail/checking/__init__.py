"""Verifies a delivered audit trail from its files alone, without a region.

- `files`: merges the files from all locations that the trail was delivered to
- `digest_files`: parses a digest and verifies its signature
- `record_chains`: the hash chain of each node's records
- `digest_chain`: the chain of each account's digests
- `removal_notes`: the files that retention has removed, according to its signed notes
- `incidents`: lost nodes and restores, according to the trail's own records
- `trail`: verifies a whole trail with the modules above, and lists its findings (`report`)
- `coverage`: the trustworthy files of a period, and the gaps that they leave
- `head`: the newest digests, as saved by a party outside the region
- `serve`: a local server for `aws cloudtrail validate-logs`
"""
