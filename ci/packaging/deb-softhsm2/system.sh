# shellcheck shell=sh
# The functions of this package's scripts. It diverts SoftHSM2's files, and does not conflict with its packages: apt would
# remove those before preinst could refuse, and so stop the tokens.

divert() { # divert --add|--remove
    for file in /usr/bin/softhsm2-util /usr/lib/softhsm/libsofthsm2.so /usr/lib/@triplet@/softhsm/libsofthsm2.so; do
        dpkg-divert --quiet --package strongroom-softhsm2 --rename "$1" "$file"
    done
}

# The system's, and those that accounts have configured in their homes.
token_directories() {
    echo /var/lib/softhsm/tokens
    {
        printf '%s\n' /etc/softhsm/softhsm2.conf "${SOFTHSM2_CONF:-}"
        getent passwd | cut -d: -f6 | sed 's|$|/.config/softhsm2/softhsm2.conf|'
    } | while read -r config; do
        [ -f "$config" ] || continue
        directory=$(LC_ALL=C sed -n 's|^\s*directories\.tokendir\s*=\s*\(/[^#=]*[^#=[:space:]]\).*|\1|p' "$config" | tail -n 1)
        [ -z "$directory" ] || printf '%s\n' "${directory%/}"
    done
}

tokens_with() { # tokens_with FILE
    token_directories | sort -u | while read -r directory; do
        find -H "$directory" -mindepth 2 -maxdepth 2 -name "$1" -size +0 -printf '    %h\n' 2>/dev/null || true
    done
}
