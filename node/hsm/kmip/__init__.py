"""The KMIP 1.0 to 1.4 server of an HSM node, where the tenant's databases, hypervisors and storage systems keep keys.

`Get` exports stored objects, so KMIP objects are never keys of a custom key store. They are tenant data, encrypted
under a key that exists only in the cluster's tokens. An object can also refer to an application key, which `Get` never
returns.

    ttlv          the encoding
    spec          tags and enumerations
    messages      requests and responses
    attributes    attribute types, and rules for changing them
    objects       managed objects and their states
    life          Create, Register and state changes; `key_pairs` and `rekey` also create keys
    ciphers       Encrypt and Decrypt with AES
    asymmetric    Sign, Signature Verify and RSA-OAEP
    token_keys    access to the application keys in the tokens
    operations    dispatches and logs operations
    object_store  encrypts, stores and searches objects; `shared_objects` replicates them
    host          access to the HSM node's token and log
    clients       maps a certificate to a client identity
    server        connections
"""
