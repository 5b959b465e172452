# shellcheck shell=bash disable=SC2154 # run and the files that it sources set the variables.
# nginx, Apache and HAProxy as daemons, with the hooks that `run` calls. Each server has a name, a folder and a port.
declare -A ports masters requests
worker= # the account of worker processes, if it is not ours
[ "$(id -u)" != 0 ] || worker=www-data

new_server() { # new_server NAME: also sets $port
    mkdir "$work/$1"
    ln -s ../{ca,rsa-site,ec-site}.pem "$work/$1"
    new_port
    ports[$1]=$port
}

start_daemon() { # start_daemon NAME CLIENT PID-FILE COMMAND…: CLIENT names the configuration of the library
    STRONGROOM_CONFIG=$work/$2/config.toml timeout 60 "${@:4}" >"$work/$1/output" 2>&1 || { cat "$work/$1/output"; return 1; }
    wait_for test -s "$work/$1/$3" || return
    masters[$1]=$(head -1 "$work/$1/$3")
    process_groups+=("$(($(ps -o pgid= -p "${masters[$1]}")))")
    wait_for listens "$1"
}

# These make no connection, so the workers stay unused.
listens() { [ -n "$(ss -Htln "sport = :${ports[$1]}")" ]; }
has_connection() { [ -n "$(ss -Htn "sport = :${ports[$1]}")" ]; }

serves() { # serves NAME COUNT [THREADS [OPTION…]]
    env -u OPENSSL_CONF python3 "$clients/handshakes.py" "${ports[$1]}" "$work/ca.pem" --count "$2" --threads "${3:-$2}" "${@:4}"
}

begin_requests() { # begin_requests NAME COUNT: `ended` waits for them
    # The outage lasts until every server has its request, which takes long on a busy machine. The library waits 30 s.
    background "$1.requests" serves "$1" "$2" "$2" --outage 30
    requests[$1]=$1.requests:$child
    # A request that has failed already is reported later.
    wait_for eval "has_connection $1 || test -s '$work/$1.requests'"
}

terminates() { # terminates NAME
    kill "${masters[$1]}" && wait_for has_exited "${masters[$1]}"
}
has_exited() { [[ $(ps -o stat= -p "$1") != [^Z]* ]]; }

# libp11 calls C_Initialize at the first use of a key in each forked process: in a worker at its first handshake, and in the
# master of a daemon at its first reload. Before 0.4.14 it hangs for ever if C_OpenSession then fails.
nginx_clients=(one-host socket)
configure_nginx() { # configure_nginx NAME: for $port
    work=$work/$1 filled "$clients/nginx/nginx.conf" "$pin" "${worker:+user $worker;}" |
        sed 's/^daemon off/daemon on/; s/^worker_processes .*/worker_processes 1;/' >"$work/$1/conf"
}
nginx_start() {
    local config server
    for config in "${nginx_clients[@]}"; do
        for server in nginx-{worker,master}-"$config"; do
            new_server "$server"
            configure_nginx "$server"
            step "$server starts" start_daemon "$server" "$config" nginx.pid /usr/sbin/nginx -c "$work/$server/conf"
        done
    done
}
reload_with_new_port() { # reload_with_new_port NAME
    new_port
    ports[$1]=$port
    configure_nginx "$1"
    kill -HUP "${masters[$1]}" && wait_for grep -q reconfiguring "$work/$1/nginx-error.log"
}
nginx_during_restart() {
    local config
    for config in "${nginx_clients[@]}"; do
        step "nginx, $config: a worker gets its first handshake" begin_requests "nginx-worker-$config" 1
        step "nginx, $config: a master gets its first reload" reload_with_new_port "nginx-master-$config"
    done
}
has_reloaded() { wait_for listens "$1" && serves "$1" 1; }
nginx_after_restart() {
    local config
    for config in "${nginx_clients[@]}"; do
        tried "nginx, $config: the worker completes that handshake" ended "${requests[nginx-worker-$config]}"
        tried "nginx, $config: and further ones" serves "nginx-worker-$config" 4
        tried "nginx, $config: the master has loaded the new configuration" has_reloaded "nginx-master-$config"
        tried "nginx, $config: and ends on SIGTERM" terminates "nginx-master-$config"
    done
}

# Each child serves one connection, so every handshake is the first of its process.
apache_start() {
    new_server apache
    mkdir "$work/apache/htdocs"
    echo "signed by the token" >"$work/apache/htdocs/index.html"
    work=$work/apache filled "$clients/apache/apache.conf" "$pin" "${worker:+User $worker\\nGroup $worker}" |
        sed "s|@client_port@|$(free_port)|; s|@mpm@|prefork|g; \$a MaxConnectionsPerChild 1" >"$work/apache/conf"
    step "Apache starts" start_daemon apache one-host apache.pid /usr/sbin/apache2 -f "$work/apache/conf" -k start
    tried "Apache serves" serves apache 1
}
apache_during_restart() { step "Apache: new children get their first handshakes" begin_requests apache 3; }
apache_after_restart() {
    tried "Apache: the children complete those handshakes" ended "${requests[apache]}"
    tried "Apache: other children serve, too" serves apache 4
    tried "Apache ends on SIGTERM" terminates apache
}

# As in Debian's haproxy.cfg: a daemon whose worker runs in an empty chroot, where no name can be resolved.
haproxy_start() {
    local newer config server jail=
    newer=$("$clients/newer-debian" trixie haproxy pkcs11-provider openssl)
    mkdir "$work/jail" "$work/etc"
    if [ -n "$worker" ]; then
        jail="chroot $work/jail\\n    user $worker\\n    group $worker"
    else
        echo "skipped - $name: HAProxy's chroot, which needs root"
    fi
    printf %s "$pin" >"$work/etc/pin"
    sed "s|@MODULE@|$module|; s|^# \(pkcs11-module-token-pin = file:\).*|\1$work/etc/pin|" \
        "$root/examples/openssl/provider.cnf" >"$work/etc/openssl.cnf"
    local -x OPENSSL_CONF=$work/etc/openssl.cnf
    step "HAProxy: a file that names the key" "$newer/bin/openssl" pkey -in "$(uri ec-site "$pin")" -out "$work/etc/site.key"
    cat "$work/ec-site.pem" "$work/etc/site.key" >"$work/etc/site.pem"
    for config in one-host two-hosts; do
        server=haproxy-$config
        new_server "$server"
        sed "s|@jail@|$jail|; s| crt [^ ]*rsa-site.pem||; s|@work@|$work|; s|@port@|$port|" \
            "$clients/haproxy/haproxy.cfg" >"$work/$server/conf"
        step "$server starts" start_daemon "$server" "$config" pid \
            "$newer/bin/haproxy" -W -D -p "$work/$server/pid" -f "$work/$server/conf"
    done
}
# One connection at a time: pkcs11-provider 1.0 fails those that arrive while the first one logs in.
haproxy_check() { # haproxy_check PHASE
    [[ $1 = without* ]] || tried "HAProxy with one host serves $1" serves haproxy-one-host 2 1
    tried "HAProxy with two hosts serves $1" serves haproxy-two-hosts 2 1
}
