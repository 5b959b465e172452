# shellcheck shell=bash disable=SC2154 # run and lib.sh set the variables.
# OpenSSL with pkcs11-provider. The provider has no DH, AES-XTS or triple DES keys, and no MACs. It cannot
# generate Brainpool keys, and it rejects a ChaCha20 key after the token has generated it.
sed "s|@MODULE@|$module|" "$root/examples/openssl/provider.cnf" >"$work/provider.cnf"
# Secret keys need a module that is loaded before the command starts, and a PIN that no URI supplies.
sed "s|^pkcs11-module-path.*|&\npkcs11-module-load-behavior = early\npkcs11-module-token-pin = $pin|" \
    "$work/provider.cnf" >"$work/early.cnf"

provider() {
    OPENSSL_CONF=$work/provider.cnf "$openssl_folder/bin/openssl" "$@"
}

early_provider() { # early_provider COMMAND OPTION…
    OPENSSL_CONF=$work/early.cnf "$openssl_folder/bin/openssl" "$1" -propquery provider=pkcs11 "${@:2}"
}

key_uri() { # key_uri TYPE
    echo "pkcs11:token=newest;id=%${id:0:2}%${id:2};type=$1;pin-value=$pin"
}

provider_pair() { # provider_pair TYPE
    local options=(-algorithm "$1")
    if [[ $1 == brainpool* ]]; then
        tool --keypairgen --key-type "EC:$1" --usage-sign --usage-derive && tool --read-object --type pubkey -o public
        return
    fi
    [[ " ${curves[*]} " != *" $1 "* ]] || options=(-algorithm EC -pkeyopt "ec_paramgen_curve:$1")
    provider genpkey -propquery "?provider=pkcs11" "${options[@]}" -pkeyopt "pkcs11_uri:$(key_uri private)" -out uri &&
        token_ran C_GenerateKeyPair && provider pkey -in "$(key_uri private)" -pubout -out public
}

with_private_key() { # with_private_key OPTION…
    provider pkeyutl -inkey "$(key_uri private)" "$@"
}

provider_signs() { # provider_signs TYPE [OPTION…]
    provider_pair "$1" && with_private_key -sign -rawin -in message -out signature "${@:2}" && verify_signature "${@:2}"
}

provider_decrypts() {
    # The provider has no default for OAEP's hashes.
    local oaep=(-pkeyopt rsa_padding_mode:oaep -pkeyopt rsa_oaep_md:sha256 -pkeyopt rsa_mgf1_md:sha256)
    provider_pair RSA &&
        software pkeyutl -encrypt -pubin -inkey public "${oaep[@]}" -in message -out ciphertext &&
        with_private_key -decrypt "${oaep[@]}" -in ciphertext -out result && cmp message result
}

provider_derives() { # provider_derives TYPE
    provider_pair "$1" && derive_as_peer "$1" && with_private_key -derive -peerkey peer -out result && cmp expected result
}

decapsulates() { # the key of this check recovers a secret that software encapsulated for `public`
    software pkeyutl -encap -pubin -inkey public -out ciphertext -secret expected &&
        with_private_key -decap -in ciphertext -secret result && cmp expected result
}

provider_decapsulates() { # provider_decapsulates TYPE
    provider_pair "$1" && decapsulates
}

# No command of OpenSSL 3.6 takes a stored secret key, so pkcs11-tool uses it.
provider_generates_secret() { # provider_generates_secret TYPE TOOL_OPTION…
    early_provider skeyutl -genkey -skeymgmt "$1" -skeyopt key-length:32 -skeyopt pkcs11_ephemeral:0 \
        -skeyopt "pkcs11_uri:$(key_uri secret-key)" && tool "${@:2}"
}

provider_encrypts() {
    local key=ffeeddccbbaa99887766554433221100
    early_provider enc -aes-128-cbc -skeymgmt AES -skeyopt "hexraw-bytes:$key" -iv "$iv" -in message -out ciphertext &&
        token_ran C_EncryptFinal &&
        software enc -d -aes-128-cbc -K "$key" -iv "$iv" -in ciphertext -out result && cmp message result
}

test_openssl() {
    local type
    for type in RSA "${curves[@]}" ED25519 ED448 "${ml_dsa[@]}" "${slh_dsa[@]}"; do
        check "OpenSSL: $type signs" provider_signs "$type"
    done
    check "OpenSSL: RSA-PSS signs" provider_signs RSA-PSS -digest sha256 \
        -pkeyopt rsa_padding_mode:pss -pkeyopt rsa_pss_saltlen:digest
    check "OpenSSL: RSA decrypts" provider_decrypts
    for type in "${curves[@]}" X25519 X448; do check "OpenSSL: $type derives" provider_derives "$type"; done
    for type in "${ml_kem[@]}"; do check "OpenSSL: $type decapsulates" provider_decapsulates "$type"; done
    check "OpenSSL: an imported AES key encrypts" provider_encrypts
    check "OpenSSL: its AES key encrypts" provider_generates_secret AES --encrypt -m AES-ECB -i message -o result
    check "OpenSSL: its generic secret derives" provider_generates_secret GENERIC-SECRET \
        --derive -m HKDF-DERIVE --hash-algorithm SHA256 --key-type GENERIC:32 --sensitive
}
