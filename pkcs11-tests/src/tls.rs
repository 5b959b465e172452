//! The parameters of TLS 1.2's mechanisms, with SHA-256. They live as long as the process.

use crate::derivation::leak_copy;
use crate::params::with;
use cryptoki_sys::*;
use std::ptr::null_mut;

fn build_random_data(client: &[u8; 32], server: &[u8; 32]) -> CK_SSL3_RANDOM_DATA {
    CK_SSL3_RANDOM_DATA {
        pClientRandom: leak_copy(client),
        ulClientRandomLen: 32,
        pServerRandom: leak_copy(server),
        ulServerRandomLen: 32,
    }
}

/// Builds a mechanism that derives a master secret. The module writes the protocol version to `version`, if the
/// mechanism returns one.
pub fn master_secret_mechanism(
    kind: CK_MECHANISM_TYPE,
    client: &[u8; 32],
    server: &[u8; 32],
    version: *mut CK_VERSION,
) -> CK_MECHANISM {
    match kind {
        CKM_TLS12_MASTER_KEY_DERIVE | CKM_TLS12_MASTER_KEY_DERIVE_DH => with(
            kind,
            CK_TLS12_MASTER_KEY_DERIVE_PARAMS {
                RandomInfo: build_random_data(client, server),
                pVersion: version,
                prfHashMechanism: CKM_SHA256,
            },
        ),
        _ => with(
            kind,
            CK_TLS12_EXTENDED_MASTER_KEY_DERIVE_PARAMS {
                prfHashMechanism: CKM_SHA256,
                pSessionHash: leak_copy(client),
                ulSessionHashLen: 32,
                pVersion: version,
            },
        ),
    }
}

/// Builds a mechanism that derives a TLS key block. The array holds the sizes of the MAC key, the cipher key and the
/// IV, in bits. The module writes the key handles and the IVs to `out`.
pub fn key_block_mechanism(
    kind: CK_MECHANISM_TYPE,
    (client, server): (&[u8; 32], &[u8; 32]),
    [mac, key, vector]: [CK_ULONG; 3],
    out: *mut CK_SSL3_KEY_MAT_OUT,
) -> CK_MECHANISM {
    with(
        kind,
        CK_TLS12_KEY_MAT_PARAMS {
            ulMacSizeInBits: mac,
            ulKeySizeInBits: key,
            ulIVSizeInBits: vector,
            bIsExport: CK_FALSE,
            RandomInfo: build_random_data(client, server),
            pReturnedKeyMaterial: out,
            prfHashMechanism: CKM_SHA256,
        },
    )
}

/// Allocates the output buffers for a key block, with IVs of up to 64 bytes.
pub fn key_block_output() -> *mut CK_SSL3_KEY_MAT_OUT {
    leak_copy(&[CK_SSL3_KEY_MAT_OUT {
        pIVClient: leak_copy(&[0; 64]),
        pIVServer: leak_copy(&[0; 64]),
        ..Default::default()
    }])
}

/// Builds the mechanism that exports keying material from TLS. `context` is `None` for an export without context.
pub fn exporter_mechanism(kind: CK_MECHANISM_TYPE, label: &[u8], context: Option<&[u8]>) -> CK_MECHANISM {
    exporter_mechanism_with_randoms(kind, label, (&[1; 32], &[2; 32]), context)
}

/// Like `exporter_mechanism`, with these client and server random values.
pub fn exporter_mechanism_with_randoms(
    kind: CK_MECHANISM_TYPE,
    label: &[u8],
    (client, server): (&[u8; 32], &[u8; 32]),
    context: Option<&[u8]>,
) -> CK_MECHANISM {
    with(
        kind,
        CK_TLS_KDF_PARAMS {
            prfMechanism: CKM_SHA256,
            pLabel: leak_copy(label),
            ulLabelLength: label.len() as CK_ULONG,
            RandomInfo: build_random_data(client, server),
            // An empty context still needs a non-NULL pointer.
            pContextData: context.map_or(null_mut(), |context| leak_copy(&[context, &[0]].concat())),
            ulContextDataLength: context.map_or(0, |context| context.len() as CK_ULONG),
        },
    )
}

/// Builds any TLS 1.2 mechanism with a valid parameter.
pub fn tls(kind: CK_MECHANISM_TYPE) -> CK_MECHANISM {
    match kind {
        CKM_TLS_MAC | CKM_TLS12_MAC => with(
            kind,
            CK_TLS_MAC_PARAMS { prfHashMechanism: CKM_SHA256, ulMacLength: 12, ulServerOrClient: 1 },
        ),
        CKM_TLS_KDF | CKM_TLS12_KDF => exporter_mechanism(kind, b"EXPORTER-test", None),
        CKM_TLS12_KEY_AND_MAC_DERIVE | CKM_TLS12_KEY_SAFE_DERIVE => {
            key_block_mechanism(kind, (&[1; 32], &[2; 32]), [160, 128, 128], key_block_output())
        }
        _ => master_secret_mechanism(kind, &[1; 32], &[2; 32], null_mut()),
    }
}
