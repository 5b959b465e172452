# The key storage provider: each scene of replay.c, and what OpenSSL says of its results. Sourced by `run`.
echo "a document" >document
for hash in sha1 sha256 sha384 sha512; do openssl dgst -$hash -binary -out document.$hash document; done
head -c 32 /dev/urandom >secret
openssl genpkey -quiet -algorithm RSA -out rsa.key
{
    "$strongroom" key import rsa.key --label rsa --attributes sign=true decrypt=true &&
        "$strongroom" key create p256 &&
        "$strongroom" key create p521 --type P-521 &&
        "$strongroom" key create ed25519 --type Ed25519 &&
        pkcs11-tool --module "$module" --login --pin "$pin" --keypairgen --key-type EC:secp256r1 --label each-time --always-auth
} >"$work/output" 2>&1 || failed "keys are made"
encrypt() { openssl pkeyutl -encrypt -inkey rsa.key -in secret -out "secret.$1" "${@:2}"; }
oaep=(-pkeyopt rsa_padding_mode:oaep)
encrypt pkcs1
{ head -c 224 /dev/zero && cat secret; } >block
openssl pkeyutl -encrypt -inkey rsa.key -in block -out block.raw -pkeyopt rsa_padding_mode:none
encrypt oaep "${oaep[@]}"
encrypt labelled "${oaep[@]}" -pkeyopt rsa_oaep_md:sha256 -pkeyopt rsa_oaep_label:6162

verified() { # verified FILE…: signatures, named KEY.HASH.FORM. KEY.crt has the public key, if there is such a file
    local file key hash form half options
    for file; do
        IFS=. read -r key hash form <<<"$file"
        if [ -e "$key.crt" ]; then openssl x509 -in "$key.crt" -noout -pubkey; else "$strongroom" key export "$key"; fi >public.pem || return
        options=()
        [ "$form" != pss ] || options=(-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest)
        if [ "$form" = raw ]; then
            half=$(($(wc -c <"$file") / 2))
            printf 'asn1=SEQUENCE:s\n[s]\nr=INTEGER:0x%s\ns=INTEGER:0x%s\n' $(od -An -v -tx1 -w$half "$file" | tr -d ' ') >der.txt
            openssl asn1parse -genconf der.txt -noout -out "$file" || return
        fi
        openssl dgst "-$hash" "${options[@]}" -verify public.pem -signature "$file" document && rm "$file" || return
    done
}
is_same() { cmp <(eval "$1") <(eval "$2"); }
has_keys() { [ "$("$strongroom" key list | grep -c -- "$1")" = "$2" ]; }

hosts_die() {
    rm -f begun enough
    background iis.log replay iis
    local server=$child
    wait_for test -e begun || return
    end 0 && sleep 1 && start 0
    kill -STOP "${services[1]}" && sleep 4
    end 1 && end 0 && sleep 1 && start 1 && start 0
    touch enough
    wait "$server" || { cat "$work/iis.log" && return 1; }
}

is_as_fast() { # the best of five turns each
    local turn own=() provider=()
    for turn in 1 2 3 4 5; do
        own+=("$("wine_$machine" "$work/$machine/own_session.exe" "$host" "C:/ProgramData/Strongroom/client-0.pem" "$pin" | tr -d '\r')")
        provider+=("$(replay speed | tr -d '\r')")
    done
    own=$(printf '%s\n' "${own[@]}" | sort -n | head -n 1) provider=$(printf '%s\n' "${provider[@]}" | sort -n | head -n 1)
    echo "$machine: a P-256 signature takes $provider µs by the provider, and $own µs in the command's session"
    ((provider > 0 && provider * 10 <= own * 13))
}

provider_works() {
    rm -f "$folder/password"
    step "$machine: the password comes from a property or the credential store, and a wrong one is tried once" replay passwords
    # As PowerShell writes it.
    printf 'user:%s\r\n' "$pin" | iconv -t UTF-16 >"$folder/password"
    step "$machine: signtool" replay signtool
    step "$machine: OpenSSL verifies its signatures" verified rsa.sha256.sig rsa.sha512.sig rsa.sha384.pss
    step "$machine: OpenSSL reads the old form of the public key" \
        is_same "openssl rsa -pubin -inform MSBLOB -in rsa.msblob" "openssl rsa -in rsa.key -pubout"
    step "$machine: .NET" replay dotnet
    step "$machine: Java's SunMSCAPI" replay java
    step "$machine: OpenSSL verifies their signatures" verified p256.sha256.raw rsa.sha1.sig rsa.sha256.pss p521.sha512.raw
    step "$machine: and the one without a hash's name" \
        is_same "openssl pkeyutl -verifyrecover -inkey rsa.key -in rsa.bare" "cat document.sha256"
    { "$strongroom" key create rotated && "$strongroom" key rotate rotated --retire-now; } >/dev/null
    step "$machine: AD CS" replay ad_cs
    step "$machine: OpenSSL verifies what the keys sign that it made" verified issuing.sha256.sig p384.sha384.raw
    step "$machine: a deleted key is gone with all its versions" has_keys 'rotated\|rich CA' 0
    step "$machine: a key that was overwritten is gone" has_keys p384 2
    for key in issuing p384; do "$strongroom" key delete $key --with-public --yes >/dev/null; done
    step "$machine: ECDSA takes its curve from a property" replay named_curve
    step "$machine: OpenSSL verifies what that key signs" verified curve.sha384.raw
    "$strongroom" key delete curve --with-public --yes >/dev/null
    step "$machine: a key's security descriptor is that of the client's key file" replay security_descriptor
    step "$machine: NCRYPT_PERSIST_ONLY_FLAG passes built-in properties by" replay custom_properties
    step "$machine: RSA without padding agrees with OpenSSL" replay no_padding
    step "$machine: SQL Server" replay sql_server
    step "$machine: OpenSSL decrypts what it encrypted" \
        is_same "openssl pkeyutl -decrypt -inkey rsa.key -in secret.encrypted ${oaep[*]}" "cat secret"
    step "$machine: wrong buffers, flags, names and handles" replay mistakes
    step "$machine: threads sign on while hosts are killed, hang, and are all away" hosts_die
    step "$machine: OpenSSL verifies the last signature" verified p256.sha256.raw
    [ -z "${SPEED:-}" ] || { step "$machine: the provider costs at most 1.3 times the command's session" is_as_fast && cat "$work/output"; }
    end 0 && end 1
    step "$machine: without a host, the device is not ready" replay no_host
    step "$machine: but a key without a name tells its lengths" replay unnamed_key
    start 0 && start 1
}
