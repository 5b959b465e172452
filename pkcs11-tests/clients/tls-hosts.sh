# shellcheck shell=bash disable=SC2154 # lib.sh sets the variables.
# Two TLS hosts on loopback, sourced after `token`. Both serve one copy of the token, which stands in for a cluster.
# A program selects its hosts with STRONGROOM_CONFIG=$work/NAME/config.toml, which `enroll` writes.
chmod 711 "$work"
mkdir -m 700 "$work/keeper"
mkdir -m 755 "$work/run"
cp -a "$XDG_DATA_HOME/strongroom" "$work/keeper"
touch "$work/keeper/config.toml"
on_host=(env XDG_DATA_HOME="$work/keeper" STRONGROOM_CONFIG="$work/keeper/config.toml")
host_ports=([1]="$(free_port)" [2]="$(free_port)")
host_pids=()

start_host() { # start_host N: it also listens at $work/run/socket-N
    local socket=$work/run/socket-$1
    background "host-$1.log" "${on_host[@]}" "$strongroom" serve --socket "$socket" --listen "127.0.0.1:${host_ports[$1]}"
    host_pids[$1]=$child
    wait_for "${on_host[@]}" "$strongroom" serve status --socket "$socket" && wait_for_port "${host_ports[$1]}"
}

stop_host() { # stop_host N [SIGNAL]
    kill "-${2:-TERM}" "${host_pids[$1]}" || return
    wait "${host_pids[$1]}" || true
    unset "host_pids[$1]"
}

enroll() { # enroll NAME HOST:PORT[,HOST:PORT]
    local line
    line=$(STRONGROOM_OFFICER_PASSWORD=$so_pin "${on_host[@]}" "$strongroom" serve enroll "$1" --users user --hosts "$2") || return
    # A folder for each client, because the name of its key file depends only on the slot.
    mkdir "$work/$1"
    touch "$work/$1/config.toml"
    # With the local token in sight, the hosts would become a second slot.
    XDG_DATA_HOME=$work/$1 "$strongroom" --config "$work/$1/config.toml" enroll - <<<"$line"
}

# `finish` sends SIGTERM and waits, which ends neither a stopped host nor a program that hangs.
process_groups=()
kill_all_and_finish() {
    local code=$?
    disown -a # The shell would report each kill.
    kill -KILL -- "${host_pids[@]}" "${process_groups[@]/#/-}" 2>/dev/null || true
    if (exit "$code"); then finish; else finish; fi
}
trap kill_all_and_finish EXIT
