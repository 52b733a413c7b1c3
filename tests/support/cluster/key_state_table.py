"""AWS's table of the operations that each key state allows."""

# AWS KMS developer guide, "Key states of AWS KMS keys", as of December 2022. The columns are Enabled, Disabled and
# PendingDeletion for the origin AWS_KMS, then the same and PendingImport for EXTERNAL. "·" is success, "-" a key that
# can't exist; `ERRORS` has the rest.
#
# That table has no rows for Decapsulate, DeriveSharedSecret, Encapsulate, GetKeyLastUsage, ListKeyRotations and
# RotateKeyOnDemand, and no key pairs or HMAC keys that are pending import: those cells follow the nearest row. AWS has
# since added on-demand rotation of imported material, which Keycluster doesn't offer. "M" marks a success that needs
# multi-Region keys, which it doesn't offer either.
AWS_TABLE = """
CancelKeyDeletion                    N N ·   N N · N
CreateAlias                          · · P   · · P ·
CreateGrant                          · D P   · D P I
Decapsulate                          · D P   - - - -
Decrypt                              · D P   · D P I
DeleteAlias                          · · ·   · · · ·
DeleteImportedKeyMaterial            O O O   · · · ·
DeriveSharedSecret                   · D P   · D P I
DescribeKey                          · · ·   · · · ·
DisableKey                           · · P   · · P I
DisableKeyRotation                   · D P   O O O O
EnableKey                            · · P   · · P I
EnableKeyRotation                    · D P   O O O O
Encapsulate                          · D P   - - - -
Encrypt                              · D P   · D P I
GenerateDataKey                      · D P   · D P I
GenerateDataKeyPair                  · D P   · D P I
GenerateDataKeyPairWithoutPlaintext  · D P   · D P I
GenerateDataKeyWithoutPlaintext      · D P   · D P I
GenerateMac                          · D P   · D P I
GetKeyLastUsage                      · · ·   · · · ·
GetKeyPolicy                         · · ·   · · · ·
GetKeyRotationStatus                 · · ·   · · · ·
GetParametersForImport               O O O   · · P ·
GetPublicKey                         · D P   · D P I
ImportKeyMaterial                    O O O   · · P ·
ListAliases                          · · ·   · · · ·
ListGrants                           · · ·   · · · ·
ListKeyPolicies                      · · ·   · · · ·
ListKeyRotations                     · · ·   · · · ·
ListResourceTags                     · · ·   · · · ·
PutKeyPolicy                         · · ·   · · · ·
ReEncrypt                            · D P   · D P I
ReplicateKey                         M D P   M D P I
RetireGrant                          · · ·   · · · ·
RevokeGrant                          · · ·   · · · ·
RotateKeyOnDemand                    · D P   · D P I
ScheduleKeyDeletion                  · · P   · · P ·
Sign                                 · D P   · D P I
TagResource                          · · P   · · P ·
UntagResource                        · · P   · · P ·
UpdateAlias                          · · P   · · P ·
UpdateKeyDescription                 · · P   · · P ·
UpdatePrimaryRegion                  M D P   M D P I
Verify                               · D P   · D P I
VerifyMac                            · D P   · D P I
"""
