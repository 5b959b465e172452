# shellcheck shell=bash disable=SC2154 # run and lib.sh set the variables.
# OpenSC's pkcs11-tool. It cannot generate DH, AES-XTS or hash-specific HMAC keys.
opensc_folder=$("$clients/newer-debian" "$suite" opensc)

tool() {
    "$opensc_folder/bin/pkcs11-tool" --module "$module" --login --pin "$pin" --id "$id" "$@"
}

tool_pair() { # tool_pair TYPE USAGE
    tool --keypairgen --key-type "$1" "--usage-$2" && tool --read-object --type pubkey -o public
}

tool_secret() { # tool_secret TYPE USAGE: a readable key, so that software can repeat the operation with $key
    tool --keygen --key-type "$1" "--usage-$2" --extractable &&
        tool --read-object --type secrkey -o key && key=$(od -An -v -tx1 key | tr -d ' \n')
}

tool_signs() { # tool_signs TYPE MECHANISM [OPTION…]
    tool_pair "$1" sign && tool --sign -m "$2" -i message -o signature "${@:3}" && verify_signature
}

tool_derives() { # tool_derives CURVE
    tool_pair "EC:$1" derive && derive_as_peer "$1" &&
        tool --derive -m ECDH1-DERIVE -i peer -o result && cmp expected result
}

tool_decrypts() {
    tool_pair RSA:2048 decrypt &&
        software pkeyutl -encrypt -pubin -inkey public -pkeyopt rsa_padding_mode:oaep -in message -out ciphertext &&
        tool --decrypt -m RSA-PKCS-OAEP --hash-algorithm SHA-1 -i ciphertext -o result && cmp message result
}

# The tool has no command for decapsulation, so the provider uses the key.
tool_generates_kem() { # tool_generates_kem TYPE
    tool_pair "$1" encapsulate && decapsulates
}

tool_encrypts() { # tool_encrypts TYPE MECHANISM OPENSSL_CIPHER
    tool_secret "$1" decrypt && tool --encrypt -m "$2" --iv "$iv" -i message -o ciphertext &&
        software enc -d "-$3" -nopad -K "$key" -iv "$iv" -in ciphertext -out result && cmp message result
}

tool_authenticates() {
    tool_secret GENERIC:32 sign && tool --sign -m SHA256-HMAC -i message -o result &&
        software mac -digest SHA256 -macopt "hexkey:$key" -binary -in message -out expected HMAC && cmp expected result
}

tool_expands() {
    printf salt >salt && printf info >info && tool_secret HKDF:32 derive &&
        tool --derive -m HKDF-DERIVE --hash-algorithm SHA256 --salt-file salt --info-file info \
            --key-type GENERIC:32 --extractable -o result &&
        software kdf -keylen 32 -digest SHA256 -kdfopt "hexkey:$key" -kdfopt salt:salt -kdfopt info:info \
            -binary -out expected HKDF && cmp expected result
}

test_pkcs11_tool() {
    local type
    check "pkcs11-tool: RSA signs" tool_signs RSA:2048 SHA256-RSA-PKCS
    check "pkcs11-tool: RSA decrypts" tool_decrypts
    for type in "${curves[@]}"; do check "pkcs11-tool: $type signs" tool_signs "EC:$type" ECDSA-SHA256 -f openssl; done
    for type in Ed25519 Ed448; do check "pkcs11-tool: $type signs" tool_signs "EC:$type" EDDSA; done
    for type in "${curves[@]}" X25519 X448; do check "pkcs11-tool: $type derives" tool_derives "$type"; done
    for type in "${ml_dsa[@]}"; do check "pkcs11-tool: $type signs" tool_signs "$type" ML-DSA; done
    for type in "${slh_dsa[@]}"; do check "pkcs11-tool: $type signs" tool_signs "${type^^}" SLH-DSA; done
    for type in "${ml_kem[@]}"; do check "pkcs11-tool: its $type key decapsulates" tool_generates_kem "$type"; done
    for type in 128 192 256; do
        check "pkcs11-tool: AES-$type encrypts" tool_encrypts "AES:$((type / 8))" AES-CBC "aes-$type-cbc"
    done
    check "pkcs11-tool: ChaCha20 encrypts" tool_encrypts CHACHA20 CHACHA20 chacha20
    # ECB, because the tool does not pass --iv to the CBC mechanisms of triple DES.
    loosened triple_des check "pkcs11-tool: triple DES encrypts" tool_encrypts DES3:24 DES3-ECB des-ede3
    check "pkcs11-tool: a generic secret makes an HMAC" tool_authenticates
    check "pkcs11-tool: an HKDF key derives" tool_expands
}
