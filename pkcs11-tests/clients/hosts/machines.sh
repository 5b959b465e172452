# The hosts 1 to 3, and the client, where this script runs. Sourced by run.
end_all() {
    local code=$?
    end_by KILL "${service[@]}" "${agent[@]}" "${etcd[@]}"
    touch "$work/enough"
    rm -f "$work/keys-wait"
    cp "$work"/{service,agent}-?.log "$artefacts" 2>/dev/null || true
    (exit "$code") && finish || finish
}

make_network() {
    kind=loopback
    if [ -n "${HOSTS_APART:-}" ]; then network_up 1 2 3; fi
    if [ "$kind" = loopback ]; then
        # Nobody knows other names.
        members=("" "$(address 1)" "$(address 2)" "$(address 3)")
        return
    fi
    ip netns attach "$(host_of 4)" $$
    plug 4
    members=("" hsm-a hsm-b hsm-c)
    printf '%s %s\n' 127.0.0.1 localhost "$(address 1)" hsm-a "$(address 2)" hsm-b "$(address 3)" hsm-c >names
    chmod 644 names
    mount --bind names /etc/hosts
}

as_officer() { STRONGROOM_OFFICER_PASSWORD=$so_pin "$@"; }
make_cluster() {
    local n
    export ETCD_PRE_VOTE=true # A member that comes back causes no election.
    step "certificates for etcd" make_certificates
    step "three members of etcd ($kind)" start_all_etcd
    for n in 1 2 3; do
        configure $n
        printf '[slot.kdf]\nmemory_kib = 8192\npasses = 1\n' >>host-$n/config/strongroom/config.toml
    done
    token hosts env XDG_DATA_HOME="$work/host-1/data"
    step "a cluster" as_officer on 1 cluster init --name "${members[1]}"
    step "its first agent" start_agent 1
    for n in 2 3; do step "${members[n]} joins" as_officer join_as $n "${members[n]}"; done
}

played_on() { # played_on N PAGE [SECTION]: the commands of the page. A unit stays in the host's folder, and no systemd starts it
    {
        echo "sudo() { [ \$1 = systemctl ] || tee '$work/host-$1/unit'; }"
        commands_of "${@:2}"
    } >commands
    XDG_CONFIG_HOME=$work/host-$1/config XDG_DATA_HOME=$work/host-$1/data play "$work/commands"
}
listen() { # listen N
    awk '/^```/ { code = $0 == "```toml"; next } code' "$root/docs/guide/clients.md" |
        if [ "$kind" = loopback ]; then sed "s/\[::\]:9466/$(address "$1"):$service_port/"; else cat; fi
    echo "socket = \"$work/host-$1/socket\""
}
invited() { pin=from-the-officer played_on 1 docs/guide/clients.md "Add a client"; }
own_password() {
    STRONGROOM_PASSWORD=from-the-officer STRONGROOM_NEW_PASSWORD=$pin on 1 user change-password --user web
}
# The page's sample has other names for files, other times, and the words of a terminal.
as_in_sample() { # as_in_sample FILE
    local alike='s|/[^ ]*/strongroom/|/|g; s/ [0-9]*\.[0-9]* / /; s/  */ /g; s/ answers / reachable /'
    diff <(awk '/^## / { on = $0 == "## Add a client" } /^```/ { code = on && $0 == "```console"; next } code && !/^#/' \
        "$root/docs/guide/clients.md" | sed "$alike") \
        <(sed "$alike" "$1")
}

play_page() {
    local n
    for n in 1 2 3; do
        listen $n >>host-$n/config/strongroom/config.toml
        step "the manual: ${members[n]} has a unit with a network" saying "AF_INET" played_on $n docs/guide/clients.md "Serve other machines"
        start_service $n
    done
    for n in 1 2 3; do step "${members[n]} serves" until_true 30 on $n serve status; done
    step "the manual: a user, and an invitation" invited
    grep "^strongroom enroll " output >line
    # Without this file, root's configuration is the machine's.
    mkdir "$XDG_CONFIG_HOME/strongroom"
    touch "$XDG_CONFIG_HOME/strongroom/config.toml"
    step "the command that it printed makes a client" play "$work/line"
    grep -v "^+" output >shown
    step "the user takes a password of their own" own_password
    for n in 2 3; do STRONGROOM_PASSWORD=$pin step "${members[n]} knows it" until_true 30 on $n --user web key list; done
    step "all hosts answer" all_well
    "$strongroom" client status >>shown 2>&1
    [ "$kind" = loopback ] || step "the manual: its sample is what the commands print" as_in_sample shown
    commands_of docs/guide/clients.md "Use a key on the client" >commands
    step "the manual: a key and a request, on the client" play "$work/commands"
    step "the request verifies" openssl req -in site.csr -verify -noout
}

all_answer() { [ "$("$strongroom" serve status --json | jq '[.data.hosts[] | select(.state == "answers")] | length')" = 3 ]; }
all_well() {
    local n
    for n in 1 2 3; do until_true 60 connected $n true || return; done
    until_true 60 all_answer
}
holds_all() { on "$1" cluster status --check && on "$1" cluster verify; }
hold_the_same() { # twice: a host may have sent its last changes after the others were asked
    local round n asked code=0
    for round in 1 2; do
        asked=()
        for n in 1 2 3; do
            until_true 60 holds_all $n || holds_all $n &
            asked+=($!)
        done
        for n in "${asked[@]}"; do wait "$n" || code=1; done
        ((code == 0)) || return
    done
}
