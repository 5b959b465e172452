# shellcheck shell=bash disable=SC2154 # lib.sh sets the variables.
# A real Kubernetes control plane on loopback, for scripts that have sourced lib.sh. It has no nodes, so pods stay Pending.
#
#   start_kubernetes [OPTION…]    starts etcd and the API server, which gets the options, and waits until it is ready
#   start_api_server [OPTION…]    starts only the API server again, after `kill_api_server`
#   start_controllers [LIST]      starts the controller manager with these controllers
#   stop_kubernetes               stops all of them; this file's EXIT trap calls it
#   etcd_value KEY                prints what etcd stores under KEY
#
# `kubectl` and `helm` are the versions that ci/tool pins. They reach only this API server, as its administrator.
# The logs are $work/{etcd,kube-apiserver,kube-controller-manager}.log.
needs curl jq openssl strongroom-etcd

control_plane=$work/control-plane
api_server='' controllers=''
mkdir -p "$control_plane/bin"
unset "${!HELM_@}" "${!KUBERNETES_@}"
export KUBECONFIG=$control_plane/kubeconfig PATH=$control_plane/bin:$PATH
for tool in helm kubectl kube-apiserver kube-controller-manager; do
    path=$("$root/ci/tool" --path "$tool")
    ln -s "$path" "$control_plane/bin/"
done

start_kubernetes() {
    local peer_url token
    etcd_url=http://127.0.0.1:$(free_port) peer_url=http://127.0.0.1:$(free_port)
    background etcd.log "${TEST_ETCD:-${CARGO_TARGET_DIR:-$root/target}/libexec/strongroom/etcd}" \
        --data-dir "$control_plane/etcd" --unsafe-no-fsync \
        --listen-client-urls "$etcd_url" --advertise-client-urls "$etcd_url" \
        --listen-peer-urls "$peer_url" --initial-advertise-peer-urls "$peer_url" --initial-cluster "default=$peer_url"
    etcd=$child
    wait_for_port "${etcd_url##*:}" || { cat "$work/etcd.log" && return 1; }

    api_port=$(free_port) token=$(openssl rand -hex 16)
    echo "$token,admin,1,system:masters" >"$control_plane/tokens.csv"
    # One key serves TLS and signs the tokens of service accounts.
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN=kube-apiserver \
        -addext subjectAltName=IP:127.0.0.1 -keyout "$control_plane/key.pem" -out "$control_plane/certificate.pem" 2>/dev/null
    openssl pkey -in "$control_plane/key.pem" -pubout -out "$control_plane/public.pem"
    install -m 0600 /dev/stdin "$KUBECONFIG" <<EOF
apiVersion: v1
kind: Config
clusters: [{ name: test, cluster: { server: "https://127.0.0.1:$api_port", certificate-authority: certificate.pem } }]
users: [{ name: admin, user: { token: "$token" } }]
contexts: [{ name: test, context: { cluster: test, user: admin } }]
current-context: test
EOF
    start_api_server "$@"
}

start_api_server() {
    spawn_api_server "$@" && wait_for_api_server
}

spawn_api_server() {
    background kube-apiserver.log kube-apiserver --etcd-servers "$etcd_url" \
        --bind-address 127.0.0.1 --advertise-address 127.0.0.1 --secure-port "$api_port" --endpoint-reconciler-type none \
        --tls-cert-file "$control_plane/certificate.pem" --tls-private-key-file "$control_plane/key.pem" \
        --token-auth-file "$control_plane/tokens.csv" --authorization-mode RBAC --service-cluster-ip-range 10.96.0.0/24 \
        --service-account-issuer https://localhost --service-account-key-file "$control_plane/public.pem" \
        --service-account-signing-key-file "$control_plane/key.pem" "$@"
    api_server=$child
}

wait_for_api_server() {
    local deadline=$((SECONDS + 180))
    until api_server_is_ready; do
        if ! kill -0 "$api_server" 2>/dev/null || ((SECONDS > deadline)); then
            tail -n 20 "$work/kube-apiserver.log"
            return 1
        fi
        sleep 0.3
    done
}

api_server_is_ready() { # with curl, which costs much less than kubectl; anybody may ask /readyz
    curl --silent --fail --max-time 10 --noproxy '*' --cacert "$control_plane/certificate.pem" \
        --output /dev/null "https://127.0.0.1:$api_port/readyz"
}

start_controllers() {
    background kube-controller-manager.log kube-controller-manager --kubeconfig "$KUBECONFIG" --secure-port 0 \
        --leader-elect=false --flex-volume-plugin-dir "$control_plane/volume-plugins" \
        --controllers "${1:-statefulset,deployment,replicaset,serviceaccount,disruption,garbagecollector}"
    controllers=$child
}

kill_api_server() {
    kill -KILL "$api_server" || return
    wait "$api_server" 2>/dev/null || true
    api_server=''
}

stop_kubernetes() { # with SIGKILL, because an API server whose etcd has stopped takes minutes to shut down
    local pid
    for pid in $controllers $api_server ${etcd:-}; do
        kill -KILL "$pid" || true
        wait "$pid" || true
    done 2>/dev/null
    controllers='' api_server='' etcd=''
}

finish_with_kubernetes() {
    local code=$?
    stop_kubernetes
    if (exit "$code"); then finish; else finish; fi # `finish` reads the exit code from $?
}
trap finish_with_kubernetes EXIT

etcd_value() {
    curl --silent --show-error --fail --noproxy '*' --data "{\"key\": \"$(printf %s "$1" | base64 -w0)\"}" "$etcd_url/v3/kv/range" |
        jq --exit-status --raw-output '.kvs[0].value' | base64 --decode
}
