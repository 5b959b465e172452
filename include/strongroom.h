/* Strongroom's own numbers, beside the standard's (pkcs11.h). */
#ifndef STRONGROOM_H
#define STRONGROOM_H

#include "pkcs11.h"

/* A flag of C_OpenSession. Where the token is one of a cluster with `durability = "quorum"`: what this session makes,
 * changes and destroys is done when this host has it, also while the host is cut off; its peers get it later. */
#define CKF_STRONGROOM_LOCAL 0x40000000UL

/* CK_BBOOL of keys, false when absent, may be changed: each C_SignInit and its like, C_WrapKey, C_UnwrapKey,
 * C_DeriveKey and C_DigestKey with the key is recorded in the audit log before it begins; it costs a durable
 * write each time. */
#define CKA_STRONGROOM_AUDIT_USE (CKA_VENDOR_DEFINED | 0x53520001UL)

/* Name of the user who owns the object: not NUL-terminated, empty for what nobody owns. Everybody who
 * sees the object reads it; it can be searched for. The owner gives the object away by setting it with
 * C_SetAttributeValue; a private object's handle is then no longer his. */
#define CKA_STRONGROOM_OWNER (CKA_VENDOR_DEFINED | 0x53520002UL)

/* Names of the users who may use a private token key (CKO_PRIVATE_KEY, CKO_SECRET_KEY with CKA_TOKEN and
 * CKA_PRIVATE), one a line ('\n' between them), empty for none. For the owner alone: he reads it, and
 * shares and unshares by setting the whole list with C_SetAttributeValue, or in the template that makes
 * the key. CKR_ATTRIBUTE_VALUE_INVALID: one of the names is no user's. */
#define CKA_STRONGROOM_SHARED_WITH (CKA_VENDOR_DEFINED | 0x53520003UL)

/* CK_BBOOL of keys, false when absent. While it is true nobody uses the key (CKR_KEY_FUNCTION_NOT_PERMITTED), also not
 * the owner, and nobody copies it (CKR_ACTION_PROHIBITED); it is still found and read. The owner sets it with
 * C_SetAttributeValue, also of a key that is not CKA_MODIFIABLE. It holds for all versions of the key, as do the two
 * attributes above, its dates and other restrictions; said of a version that is not in place, for that one alone. */
#define CKA_STRONGROOM_SUSPENDED (CKA_VENDOR_DEFINED | 0x53520010UL)

/* CK_ULONG of keys, read only: counts the versions of a key, from 1 (`strongroom key rotate`). */
#define CKA_STRONGROOM_VERSION (CKA_VENDOR_DEFINED | 0x53520011UL)

/* CKA_UNIQUE_ID of a key's first version, empty while there is no other one; read only. It can be searched for: all
 * versions have it, private and public halves each their own. */
#define CKA_STRONGROOM_SERIES (CKA_VENDOR_DEFINED | 0x53520012UL)

/* CK_BBOOL of keys, false when absent, read only: a newer version took the place of this one, which gets no CKA_SIGN,
 * CKA_ENCRYPT, CKA_WRAP or other use any more. */
#define CKA_STRONGROOM_RETIRED (CKA_VENDOR_DEFINED | 0x53520013UL)

/* When a token key came into the file (RFC 3339, UTC, not NUL-terminated), empty for session keys; read only. */
#define CKA_STRONGROOM_MADE_AT (CKA_VENDOR_DEFINED | 0x53520014UL)

/* The name of the user who gave the object to its owner (a deleted user's id), empty if its owner made it; read only. */
#define CKA_STRONGROOM_GIVEN_BY (CKA_VENDOR_DEFINED | 0x53520015UL)

/* CK_BBOOL of RSA keys, false when absent, set only at creation (`strongroom key transport create`). Such a key needs
 * CKA_END_DATE, which can only move earlier. Unlike other keys, it does not unwrap after that date, and
 * its CKA_STRONGROOM_AUDIT_USE cannot be cleared. */
#define CKA_STRONGROOM_TRANSPORT (CKA_VENDOR_DEFINED | 0x53520018UL)

/* Both of these in the template of a new private or secret token key make it a closed key, which works only while its
 * approvers have opened it (docs/specification/two-person-control.md); read only afterwards. The first has the public lines of 2 to 16
 * registered approvers, as `strongroom approver list --json` shows them, one on each line, and is empty for other keys.
 * The second is a CK_ULONG of at least 2: how many of them the key needs. */
#define CKA_STRONGROOM_APPROVERS (CKA_VENDOR_DEFINED | 0x53520020UL)
#define CKA_STRONGROOM_APPROVALS_NEEDED (CKA_VENDOR_DEFINED | 0x53520021UL)

/* ML-DSA over the 64 bytes of the message representative (mu: FIPS 204, Algorithm 7, step 6) that the caller computed;
 * another length is CKR_DATA_LEN_RANGE. No parameter, or CK_SIGN_ADDITIONAL_CONTEXT without a context, which mu has in it.
 * It is what CKM_CLOUDHSM_EXT_MU_ML_DSA is on AWS CloudHSM. */
#define CKM_STRONGROOM_ML_DSA_MU (CKM_VENDOR_DEFINED | 0x53520001UL)

/* AWS CloudHSM's numbers, as its cloudhsm_pkcs11_vendor_defs.h has them. CKM_CLOUDHSM_AES_GCM takes CK_GCM_PARAMS
 * with pIv NULL and ulIvLen 0, makes the IV, and puts its 12 bytes before the ciphertext. The key wraps are
 * CKM_AES_KEY_WRAP (RFC 3394), CKM_AES_KEY_WRAP_PKCS7 and CKM_AES_KEY_WRAP_KWP (RFC 5649) by another number. */
#define CKM_CLOUDHSM_AES_GCM (CKM_VENDOR_DEFINED | 0x1087UL)
#define CKM_CLOUDHSM_AES_KEY_WRAP_NO_PAD (CKM_VENDOR_DEFINED | 0x2109UL)
#define CKM_CLOUDHSM_AES_KEY_WRAP_PKCS5_PAD (CKM_VENDOR_DEFINED | 0x210aUL)
#define CKM_CLOUDHSM_AES_KEY_WRAP_ZERO_PAD (CKM_VENDOR_DEFINED | 0x216fUL)

/* CKM_EDDSA and CKM_ML_DSA_KEY_PAIR_GEN by another number. CKM_EC_KEY_PAIR_GEN makes Ed25519 and Ed448 keys, too, if
 * CKA_EC_PARAMS names that curve. */
#define CKM_CLOUDHSM_EDDSA (CKM_VENDOR_DEFINED | 0x1057UL)
#define CKM_CLOUDHSM_ML_DSA_KEY_PAIR_GEN (CKM_VENDOR_DEFINED | 0x1cUL)

/* SP 800-108 in counter mode with the parameter of that header, whose CK_SP800_108_KDF_PARAMS and what it points to are not
 * the standard's. HMAC takes AES keys, too. SP800_108_COUNTER_FORMAT, _PRF_LABEL, _PRF_CONTEXT and _DKM_FORMAT (4 to 7) are
 * all there, in any order; or CK_SP800_108_ITERATION_VARIABLE (1), _DKM_LENGTH (2) and _BYTE_ARRAY (3) in the order that is
 * derived from. */
#define CKM_CLOUDHSM_SP800_108_COUNTER_KDF (CKM_VENDOR_DEFINED | 0x1UL)

#endif
