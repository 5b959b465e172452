# shellcheck shell=bash disable=SC2034,SC2154 # The scripts that source this file use and set the variables.
# The content and configuration of the container image, for ci/package and for the test of the Helm chart.
# For another processor, platform.sh sets `machine`, `runner` and `system_root`.
image_entrypoint=/usr/bin/strongroom
image_directory=/var/lib/strongroom
# XDG_DATA_HOME: the token of slot 0 is /var/lib/strongroom/token-0.db.
image_env=(PATH=/usr/bin HOME=/var/lib/strongroom XDG_DATA_HOME=/var/lib)

list_libraries() { # list_libraries FILE…: like ldd
    local file
    for file; do
        if [ -z "${system_root:-}" ]; then
            ldd "$file"
        else
            "${runner[@]}" "$system_root/lib/ld-linux-$machine.so.1" --list "$file" | sed "s,$system_root,,"
        fi || return
    done
}

# Installs the command, the library, etcd, and the shared libraries that they need.
image_tree() { # image_tree TREE COMMAND LIBRARY [ETCD]
    local tree=$1 file libraries
    mkdir -p "$tree"/{etc,tmp,var/lib/strongroom}
    install -D -m 755 "$2" "$tree$image_entrypoint"
    install -D -m 644 "$3" "$tree/usr/lib/pkcs11/libstrongroom.so"
    [ $# -lt 4 ] || install -D -m 755 "$4" "$tree/usr/libexec/strongroom/etcd"
    libraries=$(list_libraries "${@:2}")
    ! grep 'not found' <<<"$libraries" >&2 || return
    # Only indented lines name libraries.
    libraries=$(grep -oE '[[:space:]]/[^ ]+\.so[^ :]*' <<<"$libraries" | sort -u)
    for file in $libraries; do
        install -D -m 755 "$(realpath "${system_root:-}$file")" "$tree$file"
    done
    echo "strongroom:x:10001:10001::/var/lib/strongroom:/sbin/nologin" >"$tree/etc/passwd"
    echo "strongroom:x:10001:" >"$tree/etc/group"
    chmod 1777 "$tree/tmp"
    chmod 700 "$tree/var/lib/strongroom"
    chown 10001:10001 "$tree/var/lib/strongroom"
}

# Puts the drop-in at the paths of Debian's SoftHSM2. Its tool is a link to the command.
drop_in_tree() { # drop_in_tree TREE COMMAND LIBRARY
    local directory
    directory=${machine:-$(uname -m)}-linux-gnu/softhsm
    STRONGROOM=$3 PATH=$1/usr/bin "${runner[@]}" "$2" install-library --softhsm2 --prefix "$1/usr" >/dev/null
    mkdir -p "$1/usr/lib/$directory"
    mv "$1/usr/lib/softhsm/libsofthsm2.so" "$1/usr/lib/$directory"
    ln -s "../$directory/libsofthsm2.so" "$1/usr/lib/softhsm"
    ln -sf strongroom "$1/usr/bin/softhsm2-util"
}

# /softhsm2 is for `COPY --from=strongroom /softhsm2 /`. Its configuration is the last that the drop-in looks for.
# COPY gives an existing directory the owner and mode of the one here. So this tree has only directories that are root's
# with mode 755 in Debian, and not the one for tokens, which the drop-in creates if SoftHSM2's package has not.
image_drop_in() { # image_drop_in TREE
    drop_in_tree "$1/softhsm2" "$1$image_entrypoint" "$1/usr/lib/pkcs11/libstrongroom.so"
    ln "$1$image_entrypoint" "$1/softhsm2/usr/bin"
    mkdir -p "$1"/softhsm2/usr/{local/etc,share/p11-kit/modules}
    echo "directories.tokendir = /var/lib/softhsm/tokens" >"$1/softhsm2/usr/local/etc/softhsm2.conf"
    echo "module: /usr/lib/${machine:-$(uname -m)}-linux-gnu/softhsm/libsofthsm2.so" \
        >"$1/softhsm2/usr/share/p11-kit/modules/softhsm2.module"
}
