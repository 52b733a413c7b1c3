"""The KMIP 1.0 to 1.4 server of an HSM node, where the tenant's databases, hypervisors and storage systems keep keys.

KMIP objects are stored encrypted, under a key that exists only in the cluster's tokens. A client can export its objects
with KMIP's `Get`. The keys of a KMS custom key store must never be exported, so they aren't available over KMIP. A KMIP
object can also be just a reference to a non-exportable key in the tokens, such as a crypto user's key. Clients can use
that key, but `Get` never returns its secret value.

    ttlv          the encoding
    spec          tags and enumerations
    messages      requests and responses
    attributes    attribute types, and rules for changing them
    pinned_names  names that never leave their key
    objects       managed objects and their states
    life          Create, Register and state changes; `key_pairs` and `rekey` also create keys
    ciphers       Encrypt and Decrypt with AES
    asymmetric    Sign, Signature Verify and RSA-OAEP
    token_keys    access to the non-exportable keys in the tokens
    operations    dispatches and logs operations
    object_store  encrypts, stores and searches objects; `shared_objects` replicates them
    host          access to the HSM node's token and log
    clients       maps a certificate to a client identity
    server        connections
"""
