# What goes wrong for every client alike: read by lib.sh. Each case puts things right again at its end.
# The mishaps: a wrong PIN, a locked user, no token, a read-only store, and token files that are moved away and come back while the
# program runs. It must end by itself, within a minute and not by a signal. Programs that serve must serve again.
# libp11 before 0.4.14 waits for ever when C_OpenSession fails, so no script forks or signs for the first time while the token is
# away.
owner=() # how a program is run as the person who owns the token, if that is not who runs the script

wrong_pins() { # wrong_pins COUNT: different ones, given by pkcs11-tool
    local try tool=("${owner[@]}" pkcs11-tool --module "$module" --login --list-objects)
    for ((try = 1; try <= $1; try++)); do
        fails "a wrong PIN by hand ($try of $1)" "CKR_PIN_(INCORRECT|LOCKED)" "${tool[@]}" --pin "wrong-$try"
    done
}

unlock() { # the officer gives the user's PIN again: the wrong ones are forgotten
    step "the officer gives the PIN again" "${owner[@]}" pkcs11-tool --module "$module" --init-pin \
        --login --login-type so --so-pin "$so_pin" --pin "$pin"
}

locked() { # locked PATTERN COMMAND…: the user is locked; the command, with the right PIN, fails and prints what matches
    wrong_pins 5
    fails "a locked user is told so" "$@"
    unlock
}

no_token() { # no_token PATTERN COMMAND…: there is no token; the command fails and prints what matches
    local -x XDG_DATA_HOME=$work/nothing
    mkdir -p "$XDG_DATA_HOME"
    fails "without a token" "$@"
}

# In front of a program: root minds file modes too, when the capability to write is gone. It may read, become the user
# of its server, and lock itself in.
mindful=()
[ "$(id -u)" != 0 ] || mindful=(setpriv --bounding-set=-all,+dac_read_search,+setuid,+setgid,+kill,+sys_chroot)
powerless=() # what a function that `read_only` runs puts in front of its programs

read_only() { # read_only COMMAND…: runs it over a copy of the store that nobody may write
    local copy=$work/read-only powerless=("${owner[@]}")
    [ ${#owner[@]} -gt 0 ] || powerless=("${mindful[@]}")
    if [ -d "$copy" ]; then chmod -R u+w "$copy" && rm -r "$copy"; fi
    cp -a "$XDG_DATA_HOME" "$copy"
    chmod -R a-w "$copy"
    local -x XDG_DATA_HOME=$copy
    ! "${powerless[@]}" test -w "$copy/strongroom/token-0.db" || { echo "$copy can be written"; return 1; }
    if [ "$(type -t "$1")" = function ]; then "$@"; else timeout 60 "${powerless[@]}" "$@"; fi
}

store_away() { # the token's files are gone, under whoever has them open
    mv "$XDG_DATA_HOME/strongroom" "$work/away"
}

store_back() {
    rm -rf "$XDG_DATA_HOME/strongroom"
    mv "$work/away" "$XDG_DATA_HOME/strongroom"
}

removed() { # removed PID COMMAND…: the token's files are moved away under PID, which serves COMMAND, and come back
    store_away
    ends "the token's files are removed: a request ends, well or not" "${@:2}"
    ends "and another" "${@:2}"
    step "the server runs on" kill -0 "$1"
    store_back
}

shows() { # shows PATTERN FILE: a line of the file matches; the last one, a prompt, may have no end
    local line
    while IFS= read -r line || [ -n "$line" ]; do
        [[ ! $line =~ $1 ]] || return 0
    done <"$2"
    return 1
}

# The command prints what matches; the token's files are moved away; what it goes on to do ends, well or not.
removed_under() { # removed_under PATTERN COMMAND…: if the command reads from descriptor 8, it is given the PIN meanwhile
    local pattern=$1
    mkfifo "$work/keyboard"
    exec 8<>"$work/keyboard"
    : >"$work/interrupted.log" # there may be one of before
    background interrupted.log "${@:2}"
    # Asked a thousand times a second and without other processes, because the program has little left to do.
    local deadline=$((SECONDS + 30))
    until shows "$pattern" "$work/interrupted.log"; do
        [ $SECONDS -lt $deadline ] ||
            { cp "$work/interrupted.log" "$work/output"; failed "to begin with: $pattern"; }
        read -r -t 0.001 -u 8 || true # only waits: nothing is typed yet
    done
    # Halted, it cannot be over before the files are gone.
    kill -STOP "$child" && wait_for grep -q "^State:.T" "/proc/$child/status" || failed "it was over too early"
    store_away
    kill -CONT "$child"
    echo "$pin" >&8
    exec 8>&-
    rm "$work/keyboard"
    ends "the token's files are removed while it works: it ends, well or not" over "$child"
    store_back
}

over() { # over PID: it ends within a minute; its words and its exit code
    timeout 60 tail --pid="$1" -f /dev/null || return
    cat "$work/interrupted.log"
    wait "$1"
}
