# Steps of run, and of ../hosts/run.
chosen() { # chosen WORD…: those that ONLY names; all, if it names none
    local word some=
    for word; do [[ " ${ONLY:-} " != *" $word "* ]] || some+=" $word"; done
    echo "${some:-$*}"
}

problems=0
tried() { # tried TEXT COMMAND…: as `step`, but what follows is tried as well if the command fails
    if "${@:2}" >"$work/output" 2>&1 </dev/null; then
        passed "$1"
    else
        echo "FAILED - $name: $1"
        problems=$((problems + 1))
    fi
    sed 's/^/    /' "$work/output"
}

site_keys() { # site_keys USER: the keys that the programs sign with; after `engine`
    local one
    authority ca EC:secp384r1
    certified rsa-site rsa:2048 server
    certified ec-site EC:secp256r1 server
    for one in rsa-site ec-site; do
        step "$one: its certificate is in the token" env STRONGROOM_PASSWORD="$pin" "$strongroom" --user "$1" \
            certificate import "$work/$one.pem"
    done
}

counted() { # counted NAME:PID: what that program did
    ended "$1" || { reasons "${1%%[-:]*}"; return 1; }
}
