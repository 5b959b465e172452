# shellcheck shell=bash disable=SC2034,SC2154 # run and the other scripts that it sources share these variables.
# Programs follow their cluster: a fourth host joins, the three original hosts are replaced by machines with other names, and
# then a host loses etcd. Sourced by run. The new hosts are 5 to 8, and etcd stays on the machines 1 to 3.

add_host() { # add_host N NAME APPROVER
    ip netns add "$(host_of "$1")" && plug "$1" || return
    members[$1]=$2
    echo "$(address "$1") $2" >>names
    configure "$1"
    listen "$1" >>"host-$1/config/strongroom/config.toml"
    as_officer join_as "$1" "$2" "$3" || return
    start_service "$1"
    until_true 30 on "$1" serve status
}
remove_host() { as_officer on 5 cluster remove "${members[$1]}"; }
stop_host() { # stop_host SIGNAL N
    end_by "$1" "${service[$2]}" "${agent[$2]}"
    unset "service[$2]" "agent[$2]"
}
block_etcd() { # Only the host's agent loses etcd: a server of etcd on that machine stays reachable.
    inside "$1" nft -f - <<RULES
table inet no-etcd {
    chain in { type filter hook input priority 0; tcp sport $client_port drop; }
    chain out { type filter hook output priority 0; tcp dport $client_port drop; }
}
RULES
}

# Three ways to leave the cluster.
retire() { remove_host "$1" && stop_host TERM "$1"; }
die() { stop_host KILL "$1" && remove_host "$1"; }
has_no_logins() { on "$1" serve status --json | jq -e '[.data.clients[] | select(.users != "")] == []'; }
keep_serving() { # The host never hears of its removal.
    block_etcd "$1" && remove_host "$1" && until_true 30 has_no_logins "$1"
}

# With `reuseport` both workers get connections. A process that makes no calls learns nothing.
start_nginx() {
    folder following
    new_port
    work=$work/following filled "$clients/nginx/nginx.conf" "$pin" "$as" | sed 's/ ssl;/ ssl reuseport;/' >following/conf
    background following.out /usr/sbin/nginx -c "$work/following/conf"
    nginx=$child
    wait_for_port "$port"
}
start_light_load() { # start_light_load OPTION…: for the handshakes. $ec_handshakes is the process that needs the EC key
    rm -f enough "$SIGNS_OF_LIFE"/*
    loads=() threads=6
    load following-rsa "${rsa[@]}" --threads 1 --pause 0.1 "$@"
    load following-ec --version 1.3 --threads 1 --pause 0.1 "$@"
    ec_handshakes=$child
    PAUSE_MS=100 begin_java
}
both_workers_signed() { [ "$(tail -n "+$(($1 + 1))" following/access.log | cut -d' ' -f1 | sort -u | wc -l)" = 2 ]; }
all_processes_sign() { programs_go_on && until_true 40 both_workers_signed "$(wc -l <following/access.log)"; }
workers_cannot_read_identity() {
    [ "$(pgrep -c -P "$nginx" -u www-data)" = 2 ] && test -s "$XDG_CONFIG_HOME/strongroom/client-0.pem" &&
        ! setpriv --reuid www-data --regid www-data --clear-groups cat "$XDG_CONFIG_HOME/strongroom/client-0.pem"
}

only_fourth_host_serves() {
    local n code=0
    until_true 30 has_four_hosts && all_processes_sign || return
    end_by TERM "${service[1]}" "${service[2]}" "${service[3]}"
    all_processes_sign || code=1
    for n in 1 2 3; do start_service "$n"; done
    return $code
}
has_four_hosts() { "$strongroom" serve status --json | jq -e '[.data.hosts[] | select(.state == "answers")] | length == 4'; }

on_web2() { STRONGROOM_CONFIG=$work/web2/config.toml "$@"; }
enroll_web2() {
    mkdir web2 && touch web2/config.toml
    as_officer on 1 serve enroll web2 --users web | on_web2 "$strongroom" enroll -
}
new_program_signs() { # new_program_signs [RUNNER…]
    head -c 32 /dev/zero >digest
    "$@" pkcs11-tool --module "$module" --login --pin "$pin" --sign -m ECDSA --id "$(hex ec-site)" -i digest -o /dev/null
}
# A client that knows none of the members needs one name that leads to a member.
point_name_at() { # point_name_at NAME N
    local others
    others=$(grep -v " $1$" names)
    printf '%s\n' "$others" "$(address "$2") $1" >names
}

hosts_are_replaced() {
    local one workers_before
    step "a second client, which stays off" enroll_web2
    step "nginx starts" start_nginx
    start_light_load
    step "nginx and Java sign" all_processes_sign
    step "nginx's workers cannot read the client's identity" workers_cannot_read_identity
    workers_before=$(pgrep -P "$nginx")
    cp -a "$XDG_CONFIG_HOME/strongroom" client-before

    step "a fourth host joins" add_host 5 hsm-d 1
    step "the programs use it when the others stop" only_fourth_host_serves
    step "hsm-e joins" add_host 6 hsm-e 5
    step "hsm-a retires" retire 1
    step "the programs go on" all_processes_sign
    step "hsm-b dies" die 2
    step "hsm-f joins" add_host 7 hsm-f 6
    step "the programs go on" all_processes_sign
    step "hsm-g joins" add_host 8 hsm-g 7
    step "the programs leave hsm-c, which is removed but keeps serving" keep_serving 3
    stop_host TERM 3
    step "the programs go on without any of their original hosts" all_processes_sign

    touch enough
    for one in "${loads[@]}"; do tried "no signature failed: ${one%:*}" counted "$one"; done
    tried "nginx has the same workers" test "$workers_before" = "$(pgrep -P "$nginx")"
    tried "the client's files are unchanged" diff -r client-before "$XDG_CONFIG_HOME/strongroom"
    point_name_at hsm-a 8
    tried "the client that was off signs, given one name that leads to a member" new_program_signs on_web2
}

# Waits for several signatures by each of the three threads that use the RSA key. No other thread may succeed meanwhile.
rsa_threads_sign() {
    local signs=("$SIGNS_OF_LIFE"/handshakes-* "$SIGNS_OF_LIFE"/java-rsa-site-*)
    ((${#signs[@]} >= 3)) && ls "${signs[@]}"
}
only_rsa_signs() {
    local round
    # A signature from just before the deadline may be reported late, so the first round only waits.
    for round in {0..8}; do
        rm -f "$SIGNS_OF_LIFE"/*
        until_true 40 rsa_threads_sign || return
        if ((round > 0)) && compgen -G "$SIGNS_OF_LIFE/*" | grep -E "java-ec-site|handshakes-$ec_handshakes$"; then return 1; fi
    done
}
a_host_is_stale() {
    local host deadline
    step "the client records the new members" "$strongroom" enroll --update
    start_light_load --failures-allowed 1000000
    step "nginx and Java sign" all_processes_sign
    step "one host has the most calls" until_true 30 choose_host 5 6 7 8
    step "${members[host]} loses etcd" block_etcd "$host"
    sleep 5 &
    deadline=$!
    STRONGROOM_PASSWORD=$pin step "another host suspends the EC key, and names the host that has not confirmed" \
        saying "${members[host]}" on $((host == 5 ? 6 : 5)) --user web key suspend ec-site
    wait $deadline
    tried "after 5 seconds, no running program signs with it" only_rsa_signs
    refused "nor does a new program" new_program_signs
    STRONGROOM_PASSWORD=$pin tried "although the stale host itself still would" \
        on "$host" --user web crypto sign -m ecdsa-sha256 --key-label ec-site --data-path digest --out stale.sig
    touch enough
}
