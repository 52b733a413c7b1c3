"""The PKCS #11 constants that this package needs, with their standard names (OASIS PKCS #11 2.40, `pkcs11t.h`)."""

from typing import Final

CKF_USER_PIN_INITIALIZED: Final = 0x8
CKF_TOKEN_INITIALIZED: Final = 0x400
CKF_USER_PIN_FINAL_TRY: Final = 0x20000
CKF_SO_PIN_FINAL_TRY: Final = 0x200000

CKF_RW_SESSION: Final = 0x2
CKF_SERIAL_SESSION: Final = 0x4

CKU_SO: Final = 0
CKU_USER: Final = 1

CKO_PUBLIC_KEY: Final = 2
CKO_PRIVATE_KEY: Final = 3
CKO_SECRET_KEY: Final = 4

CKK_RSA: Final = 0x0
CKK_EC: Final = 0x3
CKK_GENERIC_SECRET: Final = 0x10
CKK_AES: Final = 0x1F

CKA_CLASS: Final = 0x0
CKA_TOKEN: Final = 0x1
CKA_PRIVATE: Final = 0x2
CKA_LABEL: Final = 0x3
CKA_VALUE: Final = 0x11
CKA_TRUSTED: Final = 0x86
CKA_KEY_TYPE: Final = 0x100
CKA_ID: Final = 0x102
CKA_SENSITIVE: Final = 0x103
CKA_ENCRYPT: Final = 0x104
CKA_DECRYPT: Final = 0x105
CKA_WRAP: Final = 0x106
CKA_UNWRAP: Final = 0x107
CKA_SIGN: Final = 0x108
CKA_SIGN_RECOVER: Final = 0x109
CKA_VERIFY: Final = 0x10A
CKA_VERIFY_RECOVER: Final = 0x10B
CKA_DERIVE: Final = 0x10C
CKA_MODULUS: Final = 0x120
CKA_MODULUS_BITS: Final = 0x121
CKA_PUBLIC_EXPONENT: Final = 0x122
CKA_VALUE_LEN: Final = 0x161
CKA_EXTRACTABLE: Final = 0x162
CKA_MODIFIABLE: Final = 0x170
CKA_COPYABLE: Final = 0x171
CKA_EC_PARAMS: Final = 0x180
CKA_EC_POINT: Final = 0x181
CKA_WRAP_WITH_TRUSTED: Final = 0x210
CKA_UNWRAP_TEMPLATE: Final = 0x40000212
CKA_ALLOWED_MECHANISMS: Final = 0x40000600

CKM_RSA_PKCS_KEY_PAIR_GEN: Final = 0x0
CKM_RSA_PKCS: Final = 0x1
CKM_RSA_X_509: Final = 0x3
CKM_RSA_PKCS_OAEP: Final = 0x9
CKM_RSA_PKCS_PSS: Final = 0xD
CKM_SHA_1: Final = 0x220
CKM_SHA256: Final = 0x250
CKM_SHA224: Final = 0x255
CKM_SHA384: Final = 0x260
CKM_SHA512: Final = 0x270
CKM_EC_KEY_PAIR_GEN: Final = 0x1040
CKM_ECDSA: Final = 0x1041
CKM_ECDH1_DERIVE: Final = 0x1050
CKM_AES_KEY_GEN: Final = 0x1080
CKM_AES_GCM: Final = 0x1087
CKM_AES_KEY_WRAP: Final = 0x2109
CKM_AES_KEY_WRAP_PAD: Final = 0x210A
CKM_AES_KEY_WRAP_KWP: Final = 0x210B  # PKCS #11 3.0

CKG_MGF1_SHA1: Final = 1
CKG_MGF1_SHA256: Final = 2
CKG_MGF1_SHA384: Final = 3
CKG_MGF1_SHA512: Final = 4
CKG_MGF1_SHA224: Final = 5
CKD_NULL: Final = 1
CKZ_DATA_SPECIFIED: Final = 1

CKR_DEVICE_MEMORY: Final = 0x31
CKR_KEY_HANDLE_INVALID: Final = 0x60
CKR_OBJECT_HANDLE_INVALID: Final = 0x82
CKR_PIN_INCORRECT: Final = 0xA0
CKR_PIN_LOCKED: Final = 0xA4

ERROR_NAMES: Final = {
    0x2: "CKR_HOST_MEMORY",
    0x5: "CKR_GENERAL_ERROR",
    0x6: "CKR_FUNCTION_FAILED",
    0x7: "CKR_ARGUMENTS_BAD",
    0x10: "CKR_ATTRIBUTE_READ_ONLY",
    0x11: "CKR_ATTRIBUTE_SENSITIVE",
    0x12: "CKR_ATTRIBUTE_TYPE_INVALID",
    0x13: "CKR_ATTRIBUTE_VALUE_INVALID",
    0x20: "CKR_DATA_INVALID",
    0x21: "CKR_DATA_LEN_RANGE",
    0x30: "CKR_DEVICE_ERROR",
    0x31: "CKR_DEVICE_MEMORY",
    0x32: "CKR_DEVICE_REMOVED",
    0x40: "CKR_ENCRYPTED_DATA_INVALID",
    0x41: "CKR_ENCRYPTED_DATA_LEN_RANGE",
    0x54: "CKR_FUNCTION_NOT_SUPPORTED",
    0x60: "CKR_KEY_HANDLE_INVALID",
    0x62: "CKR_KEY_SIZE_RANGE",
    0x63: "CKR_KEY_TYPE_INCONSISTENT",
    0x68: "CKR_KEY_FUNCTION_NOT_PERMITTED",
    0x69: "CKR_KEY_NOT_WRAPPABLE",
    0x6A: "CKR_KEY_UNEXTRACTABLE",
    0x70: "CKR_MECHANISM_INVALID",
    0x71: "CKR_MECHANISM_PARAM_INVALID",
    0x82: "CKR_OBJECT_HANDLE_INVALID",
    0xA0: "CKR_PIN_INCORRECT",
    0xA4: "CKR_PIN_LOCKED",
    0xB3: "CKR_SESSION_HANDLE_INVALID",
    0xB6: "CKR_SESSION_EXISTS",
    0xD0: "CKR_TEMPLATE_INCOMPLETE",
    0xD1: "CKR_TEMPLATE_INCONSISTENT",
    0xE0: "CKR_TOKEN_NOT_PRESENT",
    0xE2: "CKR_TOKEN_WRITE_PROTECTED",
    0x100: "CKR_USER_ALREADY_LOGGED_IN",
    0x101: "CKR_USER_NOT_LOGGED_IN",
    0x102: "CKR_USER_PIN_NOT_INITIALIZED",
    0x110: "CKR_WRAPPED_KEY_INVALID",
    0x112: "CKR_WRAPPED_KEY_LEN_RANGE",
    0x140: "CKR_CURVE_NOT_SUPPORTED",
    0x150: "CKR_BUFFER_TOO_SMALL",
    0x190: "CKR_CRYPTOKI_NOT_INITIALIZED",
}


def _codes(*names: str) -> frozenset[int]:
    codes = {name: code for code, name in ERROR_NAMES.items()}
    return frozenset(codes[f"CKR_{name}"] for name in names)


UNSUPPORTED: Final = _codes(
    "ARGUMENTS_BAD", "CURVE_NOT_SUPPORTED", "DATA_LEN_RANGE", "KEY_SIZE_RANGE", "MECHANISM_INVALID",
    "MECHANISM_PARAM_INVALID",
)  # fmt: skip
"""The errors with which modules reject a mechanism, size or parameter that they don't implement."""
DEVICE_FAULTS: Final = _codes(
    "DEVICE_ERROR", "DEVICE_MEMORY", "DEVICE_REMOVED", "HOST_MEMORY", "SESSION_HANDLE_INVALID", "TOKEN_NOT_PRESENT"
)
"""Errors that are never caused by bad input."""

FUNCTIONS: Final = (
    "C_Initialize", "C_Finalize", "C_GetInfo", "C_GetFunctionList", "C_GetSlotList", "C_GetSlotInfo", "C_GetTokenInfo",
    "C_GetMechanismList", "C_GetMechanismInfo", "C_InitToken", "C_InitPIN", "C_SetPIN", "C_OpenSession",
    "C_CloseSession", "C_CloseAllSessions", "C_GetSessionInfo", "C_GetOperationState", "C_SetOperationState", "C_Login",
    "C_Logout", "C_CreateObject", "C_CopyObject", "C_DestroyObject", "C_GetObjectSize", "C_GetAttributeValue",
    "C_SetAttributeValue", "C_FindObjectsInit", "C_FindObjects", "C_FindObjectsFinal", "C_EncryptInit", "C_Encrypt",
    "C_EncryptUpdate", "C_EncryptFinal", "C_DecryptInit", "C_Decrypt", "C_DecryptUpdate", "C_DecryptFinal",
    "C_DigestInit", "C_Digest", "C_DigestUpdate", "C_DigestKey", "C_DigestFinal", "C_SignInit", "C_Sign",
    "C_SignUpdate", "C_SignFinal", "C_SignRecoverInit", "C_SignRecover", "C_VerifyInit", "C_Verify", "C_VerifyUpdate",
    "C_VerifyFinal", "C_VerifyRecoverInit", "C_VerifyRecover", "C_DigestEncryptUpdate", "C_DecryptDigestUpdate",
    "C_SignEncryptUpdate", "C_DecryptVerifyUpdate", "C_GenerateKey", "C_GenerateKeyPair", "C_WrapKey", "C_UnwrapKey",
    "C_DeriveKey", "C_SeedRandom", "C_GenerateRandom", "C_GetFunctionStatus", "C_CancelFunction", "C_WaitForSlotEvent",
)  # fmt: skip
"""The fields of CK_FUNCTION_LIST, in order (`pkcs11f.h`)."""
