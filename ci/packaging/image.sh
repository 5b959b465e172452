# shellcheck shell=bash disable=SC2034 # The scripts that source this file use the variables.
# The content and configuration of the container image, for ci/package and for the test of the Helm chart.
image_entrypoint=/usr/bin/strongroom
image_directory=/var/lib/strongroom
# XDG_DATA_HOME: the token of slot 0 is /var/lib/strongroom/token-0.db.
image_env=(PATH=/usr/bin HOME=/var/lib/strongroom XDG_DATA_HOME=/var/lib)

# Installs the command, the library, etcd, and the shared libraries that they need.
image_tree() { # image_tree TREE COMMAND LIBRARY [ETCD]
    local tree=$1 file
    mkdir -p "$tree"/{etc,tmp,var/lib/strongroom}
    install -D -m 755 "$2" "$tree$image_entrypoint"
    install -D -m 644 "$3" "$tree/usr/lib/pkcs11/libstrongroom.so"
    [ $# -lt 4 ] || install -D -m 755 "$4" "$tree/usr/libexec/strongroom/etcd"
    # Only indented lines name libraries.
    for file in $(ldd "${@:2}" | grep -oE '[[:space:]]/[^ ]+\.so[^ :]*' | sort -u); do
        install -D -m 755 "$(realpath "$file")" "$tree$file"
    done
    echo "strongroom:x:10001:10001::/var/lib/strongroom:/sbin/nologin" >"$tree/etc/passwd"
    echo "strongroom:x:10001:" >"$tree/etc/group"
    chmod 1777 "$tree/tmp"
    chmod 700 "$tree/var/lib/strongroom"
    chown 10001:10001 "$tree/var/lib/strongroom"
}
