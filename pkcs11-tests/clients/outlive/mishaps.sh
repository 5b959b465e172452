# What happens to the service. Sourced by run.
serve_on() { # serve_on FILE COMMAND…: a service that is started again when it ends, as by systemd; its number is in FILE
    local service=
    trap 'kill "$service"; wait "$service"; exit' TERM
    while :; do
        sh -c 'exec env LISTEN_PID=$$ "$@"' - "${@:2}" &
        service=$!
        echo "$service" >"$1"
        wait "$service" || true
        sleep 0.5
    done
}
start_serving() {
    background service.log serve_on "$work/service.pid" "${keeper[@]}" "${serve[@]}"
    serving=$child
    wait_for answers
}

ended_by() { # ended_by SIGNAL SECONDS: every two to three seconds
    local end=$((SECONDS + $2))
    RANDOM=$("$root/ci/seed")
    while ((SECONDS < end)); do
        sleep "2.$RANDOM"
        wait_for answers && kill "-$1" "$(cat "$work/service.pid")" || return
    done
    wait_for answers && sleep 1
}
killed() { ended_by KILL "${SOAK_SECONDS:-20}"; }
restarted() { ended_by TERM 5; }

halted() { # and goes on after five seconds
    local service
    service=$(cat "$work/service.pid")
    kill -STOP "$service" && sleep 5 && kill -CONT "$service" && sleep 1
}

socket-activated() { # and killed: programs wait at the socket, which is systemd's
    stop "$serving"
    rm -f "$work/run/socket"
    background activated.log systemd-socket-activate --listen "$work/run/socket" \
        bash -c "$(declare -f serve_on); serve_on \"\$@\"" - "$work/service.pid" "${keeper[@]}" "$strongroom" serve
    serving=$child
    wait_for test -S "$work/run/socket" && chmod 666 "$work/run/socket" && ended_by KILL 6
}

late() { # Java and NSS begin before the service
    [ -d "$work/classes" ] || ready_java
    counting java-before "${java[@]}" "$work/enough" rsa-site ec-site
    mkdir "$work/nss"
    printf 'outlive:%s\n' "$pin" >"$work/nss/pins"
    certutil -N -d "sql:$work/nss" --empty-password
    modutil -force -dbdir "sql:$work/nss" -add strongroom -libfile "$module"
    # One process does all that is written there.
    mkfifo "$work/nss/commands"
    exec 6<>"$work/nss/commands"
    background nss-before stdbuf -oL certutil -B -d "sql:$work/nss" -i "$work/nss/commands"
    echo "-U -d sql:$work/nss" >&6
    wait_for grep -q "NSS Certificate DB" "$work/nss-before" && wait_for test -s "$work/java-before"
}

nss_finds_keys() {
    echo "-K -d sql:$work/nss -h outlive -f $work/nss/pins" >&6
    sleep 0.5
    grep "ec-site" "$work/nss-before"
}
soon() { # soon COMMAND…: it succeeds within ten seconds
    local try
    for try in 1 2 3 4 5 6 7 8 9 10; do
        "$@" && return
        sleep 1
    done
    return 1
}
