"""The operations that release 0.2.0 knew. Its records of other calls must still be rendered as unknown."""

from typing import Final

VERSION_1_OPERATIONS: Final = frozenset(
    """
    CancelKeyDeletion ConfirmRestore ConfirmTime ConnectCustomKeyStore CreateAccessKey CreateAlias CreateBackup
    CreateCustomKeyStore CreateGrant CreateKey DeactivateAccessKey Decapsulate Decrypt DeleteAlias DeleteCustomKeyStore
    DeleteImportedKeyMaterial DeregisterHsmCluster DeregisterIssuer DeriveSharedSecret DescribeAccount
    DescribeCustomKeyStores DescribeKey DescribeRotation DisableKey DisableKeyRotation DisconnectCustomKeyStore
    EnableKey EnableKeyRotation Encapsulate Encrypt GenerateDataKey GenerateDataKeyPair
    GenerateDataKeyPairWithoutPlaintext GenerateDataKeyWithoutPlaintext GenerateMac GenerateRandom GetKeyLastUsage
    GetKeyPolicy GetKeyRotationStatus GetParametersForImport GetPublicKey ImportKeyMaterial IssueJoinToken
    ListAccessKeys ListAliases ListAuditHeads ListGrants ListHsmClusters ListIssuers ListKeyPolicies ListKeyRotations
    ListKeys ListNodes ListResourceTags ListRetirableGrants ListServices NodeStatus PutKeyPolicy ReEncrypt ReadBackup
    RegisterHsmCluster RegisterIssuer RegisterService RemoveNode RenewAuthorities ReplicateKey RetireGrant RevokeGrant
    RotateDomainKey RotateKeyOnDemand ScheduleKeyDeletion SetAccountQuota SetRecoveryKey Sign SimulateAccess TagResource
    TransferLeadership UntagResource UpdateAlias UpdateCustomKeyStore UpdateKeyDescription UpdatePrimaryRegion Verify
    VerifyMac iam:CreateAccessKey iam:CreateRole iam:CreateServiceLinkedRole iam:CreateUser iam:DeleteAccessKey
    iam:DeleteRole iam:DeleteRolePolicy iam:DeleteServiceLinkedRole iam:DeleteUser iam:DeleteUserPolicy iam:GetRole
    iam:GetRolePolicy iam:GetServiceLinkedRoleDeletionStatus iam:GetUser iam:GetUserPolicy iam:ListAccessKeys
    iam:ListRolePolicies iam:ListRoles iam:ListUserPolicies iam:ListUsers iam:PutRolePolicy iam:PutUserPolicy
    iam:UpdateAccessKey iam:UpdateAssumeRolePolicy sts:AssumeRole sts:AssumeRoleWithWebIdentity sts:GetCallerIdentity
    """.split()  # noqa: SIM905  # One name per line would fill two screens.
)
