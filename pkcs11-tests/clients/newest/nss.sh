# shellcheck shell=bash disable=SC2154 # run and lib.sh set the variables.
# NSS's tools. They cannot generate Brainpool, Ed448, X448, DH, ML-KEM, SLH-DSA, ChaCha20, AES-XTS or HKDF keys.
# NSS's default policy forbids P-224 signatures. `certutil -k ec -q curve25519` requests an X25519 key with
# CKM_EC_KEY_PAIR_GEN and the OID 1.3.6.1.4.1.11591.15.1, which the token refuses.
nss_folder=$("$clients/newer-debian" "$suite" libnss3-tools)
database=sql:$work/nss

nss() { # nss PROGRAM ARGUMENT…
    "$nss_folder/bin/$1" "${@:2}" -d "$database" -f "$work/pins"
}

nss_database() {
    mkdir "$work/nss" && echo "newest:$pin" >"$work/pins" &&
        "$nss_folder/bin/certutil" -N -d "$database" --empty-password &&
        "$nss_folder/bin/modutil" -force -dbdir "$database" -add strongroom -libfile "$module"
}

nss_signs() { # nss_signs OPTION…: a new key signs a certificate request
    nss certutil -R -h newest -s "CN=$id" -z message -o request "$@" && token_ran C_GenerateKeyPair &&
        saying "verify OK" software req -inform DER -in request -noout -verify
}

nss_decrypts() { # nss_decrypts OPTION…: a new key decrypts CMS, by key transport or key agreement
    nss certutil -S -x -t ,, -h newest -n "$id" -s "CN=$id" -z message "$@" && token_ran C_GenerateKeyPair &&
        nss certutil -L -n "newest:$id" -a -o certificate &&
        software cms -encrypt -binary -aes128 -outform DER -in message -out ciphertext certificate &&
        nss cmsutil -D -i ciphertext -o result && cmp message result
}

# NSS has no tool that encrypts or authenticates data with a named secret key, so pkcs11-tool uses it.
nss_generates_secret() { # nss_generates_secret TYPE BYTES MAC_MECHANISM
    # symkeyutil sets no CKA_ID, and pkcs11-tool selects a signing key only by that.
    nss symkeyutil -K -h newest -n "$id" -t "$1" -s "$2" &&
        "$opensc_folder/bin/pkcs11-tool" --module "$module" --login --pin "$pin" --type secrkey --label "$id" --set-id "$id" &&
        tool --sign -m "$3" -i message -o result
}

test_nss() {
    local type
    step "NSS: modutil adds the module" nss_database
    check "NSS: RSA signs" nss_signs -k rsa
    check "NSS: RSA decrypts" nss_decrypts -k rsa
    for type in nistp{256,384,521}; do
        check "NSS: $type signs" nss_signs -k ec -q "$type"
        check "NSS: $type decrypts" nss_decrypts -k ec -q "$type"
    done
    check "NSS: Ed25519 signs" nss_signs -k ed -q ed25519
    # NSS cannot verify on this curve, so it cannot issue the certificate that decryption needs.
    check "NSS: secp256k1 signs" nss_signs -k ec -q secp256k1
    for type in "${ml_dsa[@]}"; do check "NSS: $type signs" nss_signs -k mldsa -q "${type,,}"; done
    check "NSS: its AES key authenticates" nss_generates_secret aes 32 AES-CMAC
    check "NSS: its generic secret authenticates" nss_generates_secret generic 32 SHA256-HMAC
    loosened triple_des check "NSS: its triple DES key authenticates" nss_generates_secret des3 24 DES3-CMAC
}
