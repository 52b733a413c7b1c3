"""The client workload for simulated and real regions. It is drawn from a seed and recorded in a history for the
checkers.

workload.py             runs many clients at a given rate, and the final calls of a run
access_steps.py         creates, uses and deactivates access keys
bursts.py               probes every node right after a write; repeats writes
crowds.py               sends more concurrent calls than a connection allows
key_kind_steps.py       key pairs, HMAC keys and imported material
key_store_steps.py      disconnects, probes and reconnects the account's custom key store
cross_account_steps.py  requests for another account's resources
control_steps.py        control-plane writes and reads
data_steps.py           data-plane operations
step_context.py         the context of a step, which sends calls and records their outcomes
plan.py                 the mix of steps for a seed (swarm testing)
pool.py                 the keys, ciphertexts and aliases that an account's clients share
api_client.py           a common interface to both APIs, and the client of the native API
aws_api_client.py       the client of the AWS API, which retries like AWS's SDKs
aws_http.py             the HTTP encoding of AWS API requests and responses

A *step* is one client action, made of one or more calls. A *look* is a probe: a request that shows whether a node has
applied a write. This package uses only trio's clock and seeded random numbers.
"""
