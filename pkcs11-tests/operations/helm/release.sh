# shellcheck shell=bash disable=SC2154 # `run` sets the variables.
# Steps and checks on the release `strongroom` and its application, which the scenarios share.

fail_with_logs() {
    kubectl get pods
    tail -n 10 "$work/kubelet.log" "$TEST_NODE"/pods/[sl]*/log
    return 1
}

play_block() { # play_block SECTION NUMBER: one of the ```sh blocks in that section of the scenario's copy of the page
    awk -v section="## $1" -v wanted="$2" '/^## / { on = $0 == section } /^```/ { code = on && $0 == "```sh" && ++n == wanted; next } code' \
        README.md >"$work/commands"
    { [ -s "$work/commands" ] && play "$work/commands"; } || fail_with_logs
}

# Three hosts and an API server need longer than `wait_for` allows, and asking them is not cheap.
eventually() { # eventually COMMAND…
    local deadline=$((SECONDS + 120))
    until "$@"; do
        ((SECONDS < deadline)) || fail_with_logs || return
        sleep 1
    done
}

upgrade() { # upgrade OPTION…
    helm upgrade strongroom ./strongroom --reuse-values "$@"
}

roll_out() { # roll_out COMMAND…: and wait for its effect
    { "$@" && kubectl rollout status statefulset/strongroom --timeout 5m; } || fail_with_logs
}

pod_ids() { # of the first three hosts
    kubectl get pod strongroom-{0,1,2} --output 'jsonpath={.items[*].metadata.uid} {.items[*].metadata.deletionTimestamp}'
}

specification() {
    kubectl get statefulset/strongroom configmap/strongroom --output 'jsonpath={.items[0].metadata.generation} {.items[1].data}'
}

changes_nothing() { # changes_nothing TEXT PATTERN COMMAND…: Helm fails with such a message
    local before
    before=$(specification)
    fails "$@"
    step "that changes nothing" test "$before" = "$(specification)"
}

create_claim() { # create_claim NAMESPACE NAME
    kubectl create --namespace "$1" --filename - <<END
apiVersion: v1
kind: PersistentVolumeClaim
metadata: { name: $2 }
spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 1Gi } } }
END
}

as_officer() { # as_officer ARGUMENT…
    kubectl exec -i strongroom-1 -- strongroom "$@" --officer-password-fd 0 <secrets/officer-password
}

is_healthy() { # is_healthy POD [TOLERATED-FAILURES]: all hosts are in sync and ready
    kubectl exec "$1" -- strongroom cluster status --check &&
        kubectl exec "$1" -- strongroom cluster status --json | jq --exit-status ".data.managed_etcd.tolerated_failures == ${2:-1}" &&
        kubectl get statefulset/strongroom --output json | jq --exit-status '.status.readyReplicas == .spec.replicas'
}

endpoint() { # endpoint POD PATH: prints the body and the HTTP status
    curl --silent --noproxy '*' --write-out 'status %{http_code}\n' "http://$(<"$TEST_NODE/pods/$1/address"):9465$2"
}

verify_signature() {
    openssl dgst -sha256 -verify public.pem -signature "$TEST_NODE/pods/signer/volumes/output/signature" "$TEST_NODE/pods/signer/hostname"
}

check_first_signature() {
    step "the page enrols a workload" play_block "Give an application access" 1
    kubectl exec -i strongroom-0 -- strongroom key export signing --password-fd 0 <secrets/user-password >public.pem
    step "an application's pod gets the library from its init container, and signs" play_block "Give an application access" 2
    step "OpenSSL verifies the signature" verify_signature
}

sign_again() {
    kubectl delete pod signer && play_block "Give an application access" 2 && verify_signature
}

signs_more_than() { # signs_more_than COUNT
    (($(grep -c '^signed' "$TEST_NODE/pods/load/log") > $1))
}

start_load() {
    kubectl create --dry-run=client --filename application.yaml --output json |
        jq 'select(.kind == "Pod") | .metadata.name = "load" | .spec.containers[0].command = ["python3", "/load.py"]' |
        kubectl create --filename - >/dev/null
    step "an application signs continuously" eventually signs_more_than 0
}

stop_load() {
    local log=$TEST_NODE/pods/load/log count slowest
    count=$(grep -c '^signed' "$log") slowest=$(sed -n 's/^signed in //p' "$log" | sort -n | tail -n 1)
    step "none of its $count signatures failed; the slowest took $slowest s" eventually signs_more_than "$count"
    kubectl delete pod load >/dev/null
}

check_one_host_at_a_time() {
    refused "no host was stopped while another was not ready" grep "stopping while" "$work/kubelet.log"
}

check_no_crash() {
    refused "no host crashed, failed a probe, or stopped with an error" \
        grep -E '^strongroom-.: (exited|failed|stopped with [^0])' "$work/kubelet.log"
}
