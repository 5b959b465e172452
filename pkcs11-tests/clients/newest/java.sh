# shellcheck shell=bash disable=SC2154 # run and lib.sh set the variables.
# Java's SunPKCS11. It has no Ed25519, Ed448, X25519, X448, ML-DSA, ML-KEM, SLH-DSA or AES-XTS keys.
java_package=openjdk-26-jre-headless # Debian's later versions are early-access builds.
java_folder=$("$clients/newer-debian" "$suite" "$java_package")

newest_java() {
    local usr=$java_folder/root/usr link
    # Debian links Java's configuration to /etc, where an unpacked package has nothing.
    while read -r link; do
        ln -sfn "$java_folder/root$(readlink "$link")" "$link"
    done < <(find "$usr/lib/jvm" -lname '/etc/*')
    timeout 300 env -u JAVA_TOOL_OPTIONS -u JDK_JAVA_OPTIONS -u CLASSPATH \
        "$usr"/lib*/ld-linux-*.so.* --library-path "$(dirname "$usr"/lib/*/libc.so.6)" \
        "$usr"/lib/jvm/java-??-openjdk-*/bin/java "${quick_java[@]}" "$@"
}

test_java() {
    local text type names=("${curves[@]/prime256v1/secp256r1}")
    sed "s#^library = .*#library = $module#" "$root/examples/java/strongroom.cfg" >"$work/java.cfg"
    for type in "${names[@]}"; do
        software genpkey -algorithm EC -pkeyopt "group:${type/secp256r1/P-256}" -outform DER \
            -out "$work/$type.key" -outpubkey "$work/$type.peer"
    done
    loosened triple_des check "Java: KeyTypes runs" newest_java "$here/KeyTypes.java" "$work" "$pin" "${names[@]}"
    while read -r text; do passed "Java: $text"; done < <(sed -n 's/^ok //p' "$work/output")
    # Java's own provider has only three of the curves, so OpenSSL checks the files that KeyTypes wrote.
    for type in "${names[@]}"; do
        step "Java: $type signs" software dgst -sha256 -verify "$type.public" -signature "$type.signature" message
        step "Java: $type derives" cmp "$type.secret" \
            <(software pkeyutl -derive -inkey "$work/$type.key" -peerkey "$type.public")
    done
}
