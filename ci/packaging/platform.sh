# shellcheck shell=bash disable=SC2034 # The scripts that source this file use the variables.
# The platforms that the packages are for: this machine's own, aarch64, and musl on this machine's processor.

# Sets these variables:
#   machine, architecture   the processor, as the kernel and as Debian name it
#   rust_target             cargo's --target, or nothing for a native build
#   builds                  the directory that has release/ and package/
select_platform() { # select_platform native|aarch64|musl
    machine=$(uname -m) architecture=$(dpkg --print-architecture) rust_target=
    case $1 in
    native | "$machine") ;;
    aarch64) machine=aarch64 architecture=arm64 rust_target=aarch64-unknown-linux-gnu ;;
    musl) rust_target=$machine-unknown-linux-musl ;;
    *) echo "There is no platform $1. The others besides this machine's are aarch64 and musl." >&2 && exit 2 ;;
    esac
    builds=$(realpath -m "${CARGO_TARGET_DIR:-target}/$rust_target")
    musl_libgcc=$builds/libgcc
}

# Sets `runner`, the words in front of a program of the platform, and `system_root`, which has its shared libraries.
prepare_runner() { # prepare_runner PACKAGE…: the Debian packages to unpack for another processor
    runner=(/usr/bin/env) system_root=
    case $rust_target in
    *-musl) runner+=("LD_LIBRARY_PATH=$musl_libgcc") ;;
    ?*)
        ci/install qemu-user-static
        system_root=$(ARCHITECTURE=$architecture pkcs11-tests/clients/newer-debian bookworm "$@")/root
        # QEMU opens that directory in place of "/", from where Strongroom, as root, walks a path by descriptors. So the
        # temporary files must be there too.
        if ((EUID == 0)); then
            local temporary=${TMPDIR:-/tmp}
            mkdir -p "$system_root$temporary"
            # shellcheck disable=SC2016 # The inner shell expands them.
            runner+=(/usr/bin/unshare --mount /bin/sh -c '/bin/mount --bind "$0" "$1" && shift && exec "$@"')
            runner+=("$temporary" "$system_root$temporary")
        fi
        runner+=("/usr/bin/qemu-$machine-static" -L "$system_root")
        ;;
    esac
}

needed_glibc() { # needed_glibc BINARY…: prints the oldest version that runs them all
    readelf -V "$@" | sed -n 's/.*Name: GLIBC_\([0-9][0-9.]*\) .*/\1/p' | sort -V | tail -n 1 | grep .
}
