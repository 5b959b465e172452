# shellcheck shell=bash disable=SC2154 # run and lib.sh set the variables.
# Firefox while its token's host hangs. NSS searches every token for each server's certificate, so calls that keep waiting
# for the host would block all HTTPS sites. One Firefox runs before the outage, and another starts during it.
# `run` does its other work between `begin_outage` and `check_outage`, while the library's timeout passes.
# shellcheck source-path=SCRIPTDIR source=../tls-hosts.sh
. "$clients/tls-hosts.sh"
# shellcheck source=../outlive/steps.sh
. "$clients/outlive/steps.sh"
timeout_seconds=35 # The documented 30 seconds, and some for the first call to begin.
page_seconds=10

launch_client() { # launch_client PROFILE
    mkdir "$1"
    cp profile/user.js "$1"
    STRONGROOM_CONFIG=$work/laptop/config.toml firefox_launched "$1"
    process_groups+=("$firefox")
}

in_firefox() { # in_firefox PROFILE COMMAND…: of drive.py
    # Not `wait_for`: this also runs in the background, and must leave $work/output alone.
    timeout --verbose 60 sh -c "until [ -s $1/MarionetteActivePort ]; do sleep 0.1; done" || return
    timeout --verbose 60 python3 "$here/drive.py" "$(cat "$1/MarionetteActivePort")" "${@:2}"
}

authenticates() { # authenticates PROFILE: with the PIN, if Firefox asks for it
    in_firefox "$1" visit "$work/alice.png" "$people" Alice "$pin" | grep "^asked" | tee "$work/page"
    grep -q "opened: You are Alice" "$work/page"
}

authenticates_soon() { # authenticates_soon PROFILE: the library probes a failed host only now and then
    local deadline=$((SECONDS + 60))
    until authenticates "$1"; do
        ((SECONDS < deadline)) || return
        sleep 1
    done
}

start_timeout() { # This visit makes the first call to the host that hangs, so it may fail.
    sleep "$timeout_seconds" &
    in_firefox running open "$ordinary" "$timeout_seconds" || true
    wait
}

has_module() { [[ $(in_firefox starting devices) = *"module Strongroom"* ]]; }
visit_after_start() { # The policy loads the module some time after Firefox begins to answer.
    local deadline=$((SECONDS + 60))
    until has_module; do
        ((SECONDS < deadline)) || { echo "the module is not loaded" && return 1; }
        sleep 0.5
    done
    in_firefox starting open "$ordinary" "$page_seconds"
}

begin_outage() {
    port=$(free_port)
    ordinary=https://localhost:$port/
    background ordinary.log python3 "$here/server.py" "$port" server.pem server.key
    step "a host" start_host 1
    step "a client of it" enroll laptop "127.0.0.1:${host_ports[1]}"
    launch_client running
    step "a Firefox with its token at the host authenticates" authenticates running
    step "the host hangs" kill -STOP "${host_pids[1]}"
    background timeout.log start_timeout
    timeout_pid=$child
    launch_client starting
    background first-visit.log visit_after_start
    first_visit_pid=$child
}

first_visit_result() {
    local code=0
    wait "$first_visit_pid" || code=$?
    cat first-visit.log
    return $code
}

check_outage() {
    local profile
    tried "a Firefox that starts while the host hangs opens an ordinary site" first_visit_result
    wait "$timeout_pid"
    for profile in running starting; do
        tried "after the timeout, the Firefox that was $profile opens an ordinary site" \
            in_firefox "$profile" open "$ordinary" "$page_seconds"
    done
    step "the host is back" kill -CONT "${host_pids[1]}"
    for profile in running starting; do
        tried "the Firefox that was $profile authenticates without a restart" authenticates_soon "$profile"
    done
    ((problems == 0))
}
