"""Envelope encryption: data of any size under a data key of its own, which a KMS key wraps.

The messages are those of the AWS Encryption SDK, format version 2, so AWS's own SDKs read and write them too.

format.py      the header's fields, their encoding, and all limits
keys.py        key derivation, key commitment, header authentication and signatures
hashing.py     the hash of a signed message, in a thread
encryptor.py   incremental encryption, without I/O
decryptor.py   incremental decryption, without I/O
data_keys.py   the optional data key cache
regions.py     multi-Region keys, and the order in which regions are asked to decrypt
files.py       one interface for blocking and async files
results.py     the types of progress reports and results
streams.py     encryption and decryption of files with a region's keys, for `KeyClient`
"""
