"""The clients' workload, for any kind of region: drawn from a seed and recorded in a history, which others judge.

workload.py         many clients at a rate, and the calls at a run's end
access_steps.py     access keys: made, used, withdrawn
bursts.py           calls at every node right after a change; repeated changes
crowds.py           more calls at once than a connection allows
key_kind_steps.py   key pairs, HMAC keys and imported material
key_store_steps.py  the account's custom key store: disconnected, looked at, connected
trespasses.py       calls for what belongs to another account
control_steps.py    changes and reads of the control plane
data_steps.py       steps on the data plane
step_context.py     what a step of a client works with: sends calls and records their outcomes
plan.py             which steps a seed has and how often: swarm testing
pool.py             keys, ciphertexts and aliases that all clients of an account share
api_client.py       one interface to both APIs, and the client of the native API
aws_api_client.py   the client of the AWS API, with the retries of AWS's SDKs
aws_http.py         its requests and answers as bytes

Nothing here reads a clock except trio's, or uses random numbers except the seed's. Each builds only on those below it.
"""
