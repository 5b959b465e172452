# What happens to the hosts. Sourced by run. Calls wait half a minute for a host, so it would show nothing that programs outlast
# a short mishap. Each one lasts until every thread of every program has succeeded in spite of it.
declare -A titles=([killed]="each host is killed in turn" [cut-off]="a host is cut off" [stopped]="a host is stopped"
    [firewalled]="a firewall drops a host's packets" [slow]="a host has delay and loss" [away]="all hosts are away, and come back")

all_succeeded() {
    local signs=("$SIGNS_OF_LIFE"/*)
    [ -e "${signs[0]}" ] && ((${#signs[@]} == threads))
}
programs_go_on() { # twice, because a thread's first success may be from before the mishap
    local round
    for round in 1 2; do
        rm -f "$SIGNS_OF_LIFE"/*
        until_true 40 all_succeeded && continue
        echo "only these went on:" $(ls "$SIGNS_OF_LIFE")
        tail -n 5 "${loads[@]%:*}" nginx/nginx-error.log
        return 1
    done
}
endured() { # endured SECONDS: the programs go on, and the mishap lasts so long at least
    local begun=${EPOCHREALTIME/./} took_ms
    programs_go_on || return
    took_ms=$(((${EPOCHREALTIME/./} - begun) / 1000))
    echo "${members[host]}: all programs went on within $took_ms ms"
    ((took_ms >= $1 * 1000)) || sleep "$(($1 * 1000 - took_ms))e-3"
}

calls_at() { on "$1" serve status --json | jq '[.data.clients[].calls] | add // 0'; }
choose_host() { # choose_host N…: $host is the one that answers the most calls now
    local n calls most=0 before=()
    for n; do before[n]=$(calls_at $n); done
    sleep 0.2
    for n; do
        calls=$(($(calls_at $n) - before[n]))
        ((calls <= most)) || host=$n most=$calls
    done
    ((most > 0))
}
under() { # under SECONDS BEGIN END: a mishap of the busiest host, which these commands begin and end
    local host code=0
    until_true 30 choose_host 1 2 3 || return
    "$2" "$host" && endured "$1" || code=1
    "$3" "$host" && all_well && return $code
}

kill_host() { end_by KILL "${service[$1]}" "${agent[$1]}" "${etcd[$1]}"; }
killed() { # each one once; with SOAK_SECONDS, for so long. pkcs11-tool starts and signs while the host is down.
    local host end=$((SECONDS + ${SOAK_SECONDS:-0})) code=0
    while :; do
        for host in 1 2 3; do
            kill_host $host
            endured 1 && new_program_signs || code=1
            start_etcd $host && start_service $host && start_agent $host && all_well && ((code == 0)) || return
        done
        ((SECONDS < end)) || return 0
    done
}

cut-off() { under 2 cut_off heal; }

halt_host() { kill -STOP "${service[$1]}" "${agent[$1]}" "${etcd[$1]}"; }
resume_host() { kill -CONT "${service[$1]}" "${agent[$1]}" "${etcd[$1]}"; }
stopped() { under 2 halt_host resume_host; }

drop() { # drop N MATCH: such packets from and to the host vanish
    inside "$1" nft -f - <<RULES
table inet mishap {
    chain in { type filter hook input priority 0; iifname cable ${2//PORT/dport} drop; }
    chain out { type filter hook postrouting priority 0; oifname cable ${2//PORT/sport} drop; }
}
RULES
}
drop_none() { inside "$1" nft delete table inet mishap; }
wall() { drop "$1" "tcp PORT 9466"; } # The host stays in its cluster.
firewalled() { under 2 wall drop_none; }

# Not every kernel has netem. So the host's cable leads to the switch through two taps, with wirefilter between them.
at_switch() { ip netns exec "$switch" "$@"; }
is_far() {
    "$strongroom" serve status --json | jq -e --arg member "${members[$1]}" \
        '.data.hosts[] | select(.member == $member) | .milliseconds >= 20'
}
delay() { # delay N: by 15 to 25 ms each way, and two packets of a hundred are lost
    local tap
    drop "$1" "numgen random mod 100 < 2" || return
    [ -c /dev/net/tun ] || { echo "loss without delay: this machine has no taps" && return; }
    # Both programs end with their input, and otherwise with the namespace of processes.
    for tap in near far; do at_switch ip tuntap add "$tap" mode tap || return; done
    background hub.log ip netns exec "$switch" sh -c 'sleep infinity | vde_switch --hub --tap near --sock "$0"' "$work/hub"
    until_true 30 test -S "$work/hub/ctl" || { cat hub.log; return 1; }
    background wire.log ip netns exec "$switch" sh -c 'sleep infinity | wirefilter -v "$0:tap://far" -d 20+5' "$work/hub"
    at_switch ip -batch - <<LINKS && until_true 30 is_far "$1"
link add detour up type bridge
link set near master detour up
link set far master switch up
link set port-$1 master detour
LINKS
}
no_delay() { drop_none "$1" && at_switch ip link set "port-$1" master switch; }
slow() { under 3 delay no_delay; }

away() {
    local n
    end_by KILL "${service[@]}"
    sleep 3
    for n in 1 2 3; do start_service $n; done
    programs_go_on && all_well
}

# The hosts lose their power: nothing answers, not even with a refusal.
power_cut() { # power_cut SECONDS
    local n
    for n in 1 2 3; do
        [ "$kind" = loopback ] || cut_off $n
        kill_host $n
    done
    sleep "$1"
    for n in 1 2 3; do
        [ "$kind" = loopback ] || heal $n
        start_etcd $n
        start_service $n
    done
    for n in 1 2 3; do start_agent $n || return; done
    all_well
}
workers() { pgrep -P "$(cat "$work/nginx/nginx.pid")"; }
away_for_long() { # away_for_long SECONDS: nginx runs on from before; the others begin anew, to count what fails now
    local one before
    begin ${programs/nginx/}
    if [[ $programs = *nginx* ]]; then
        before=$(workers)
        load nginx-rsa "${rsa[@]}" --threads 1 --failures-allowed 1000000
        load nginx-ec --version 1.3 --threads 1 --failures-allowed 1000000
        threads=$((threads + threads_of[nginx]))
    fi
    step "the programs work before all hosts go" programs_go_on
    step "all hosts are away for $1 seconds, and come back" power_cut "$1"
    tried "every thread of every program goes on" programs_go_on
    [[ $programs != *nginx* ]] || tried "nginx has the same workers" test "$before" = "$(workers)"
    end
    for one in "${loads[@]}"; do
        case $one in
        java:* | go:*) tried "${one%:*}, whose calls may have failed" ended_anyhow "$one" ;;
        *) tried "${one%:*}" counted "$one" ;;
        esac
    done
}
ended_anyhow() { # ended_anyhow NAME:PID: by itself, and no signature was wrong
    ended "$1" || (($? == 1)) && ! grep -q "is wrong\|verification error" "$work/${1%:*}"
}
