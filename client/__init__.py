"""The Python client: `KeyClient` for trio and asyncio, and the blocking `SyncKeyClient`.

sync_client.py      SyncKeyClient
sync_operations.py  its methods, generated from the async ones
blocking.py         its calls and their deadlines, and fork handling
loop_thread.py      its background thread
bulk.py             `map`: one call for each item of an iterable
key_client.py       KeyClient: opening, closing and envelope encryption
operations.py       one typed method per operation, generated; likewise iam.py and sts.py
failover.py         failover between regions
related_keys.py     the ids and ARNs of multi-Region keys
aliases.py          aliases for the operations that need a key's id
renewal.py          renewal of credentials while calls are in flight
region.py           routing, retries, failover and node discovery
nodes.py            each node's address and health
connection.py       one pipelined connection: batching, deadlines and liveness checks
login.py            mutual authentication of client and node
envelope/           data of any size, in the AWS Encryption SDK's message format
private_keys.py     KMS keys as `cryptography` private keys
hsm/                the client for applications' keys in an HSM cluster, and the PKCS #11 library
trail_search.py     searches of the audit trail
environment.py      the replaceable interface to the network, randomness and the clock
transport.py        TLS 1.3 over anyio's sockets
runtime.py          direct access to trio and asyncio, and background tasks
endpoints.py        a region's addresses and credentials, and the endpoints file
credentials.py      access keys and credential providers
native_calls.py     the providers' calls outside STS
sign_on/            OpenID Connect, and the login that `keycluster login` stores
errors.py           all exceptions
system.py           system calls that differ between Linux, macOS and Windows
"""
