# shellcheck shell=bash disable=SC2154 # `run` sets the variables.
# Plays the page from top to bottom, with IPv4 and block volumes.
start_nodes 3

step "the page creates the Secret" play_block "Install the chart" 1
step "helm install forms a cluster under Pod Security restricted" play_block "Install the chart" 2
fails "that namespace refuses a pod without a security context" "violates PodSecurity" \
    kubectl run unrestricted --image registry.example/debian-opensc:12 --dry-run=server
step "it has three voters" eventually is_healthy strongroom-2
step "doctor finds no problem in a pod" kubectl exec strongroom-0 -- strongroom doctor
step "the disruption budget allows one eviction" \
    kubectl wait poddisruptionbudget/strongroom --for 'jsonpath={.status.disruptionsAllowed}=1' --timeout 1m
helm get all strongroom >"$work/release"
refused "the release contains no secret" grep -F --file <(for key in secrets/*; do cat "$key" && echo; done) "$work/release"
step "the page removes the passwords from the Secret" play_block "Install the chart" 3

check_first_signature
kubectl delete pod signer >/dev/null
sed /strongroom-client/d application.yaml | kubectl apply --filename - >/dev/null
step "without its label, the pod fails" kubectl wait pod/signer --for 'jsonpath={.status.phase}=Failed' --timeout 2m
says "because the network policy refuses it" "[Cc]onnection refused" kubectl logs signer

start_load
set_dns_ttl 30
began=$SECONDS
step "helm upgrade restarts the pods on volumes that fsGroup has changed" play_block "Upgrade or change options" 1
step "with names cached for 30 s, that takes $((SECONDS - began)) s, which is under three minutes" test $((SECONDS - began)) -lt 180
refused "no pod was ready before its name resolved" grep "ready before" "$work/kubelet.log"
check_one_host_at_a_time
set_dns_ttl 5
stop_load
step "each pod has the new option" test "$(grep -lx 'max_failures = 10' "$TEST_NODE"/pods/strongroom-?/volumes/config/config.toml \
    "$TEST_NODE"/claims/*/config.toml | wc -l)" = 6
step "the cluster is healthy again" eventually is_healthy strongroom-1
step "the application signs with the same key" sign_again

step "the page discards the first pod's volume" play_block "Replace a lost volume" 1
step "the new pod waits for an invitation" eventually grep -q "cluster invite" "$TEST_NODE/pods/strongroom-0/log"
says "it is alive" "status 200" endpoint strongroom-0 /health
says "it is not ready" "status 503" endpoint strongroom-0 /ready
says "its metrics say that it has no token" '^strongroom_token_up\S* 0' endpoint strongroom-0 /metrics
changes_nothing "an upgrade is refused meanwhile" "not ready: strongroom-0\. .*repairRevision=3 " upgrade --set config.slot.max_failures=9
changes_nothing "so is a rollback" "strongroom-0: token_missing" helm rollback strongroom 1
step "the page ends the pending rollback" play_block "Upgrade or change options" 2
step "repairRevision lets an upgrade through" upgrade --set repairRevision=3
changes_nothing "but not the next one, which reuses that value" "not ready: strongroom-0\." upgrade --set config.slot.max_failures=9
step "the pod joins with the officer's invitation" play_block "Replace a lost volume" 2
step "the cluster has three voters again" eventually is_healthy strongroom-0
step "the application signs with its old identity" sign_again

kubectl delete pod signer >/dev/null
step "the first pod's node dies" kill_node_of strongroom-0
fails "an ordinary deletion of that pod never ends" "timed out" kubectl delete pod strongroom-0 --timeout 3s
changes_nothing "an upgrade is refused meanwhile" "not ready: strongroom-0\." upgrade --set config.slot.max_failures=9
step "the page gives up the node" play_block "Replace a dead node" 1
step "the page gives up its volume" play_block "Replace a dead node" 2
step "the new pod needs another node" eventually is_unschedulable strongroom-0
add_node
step "there it joins with the officer's invitation" play_block "Replace a lost volume" 2
step "the cluster has three voters again" eventually is_healthy strongroom-0
step "the application signs" play_block "Give an application access" 2

add_node
ids=$(pod_ids)
step "the page adds a host" play_block "Add or remove a host" 1
step "four members are in sync" eventually saying "4 of 4" kubectl exec strongroom-3 -- strongroom cluster status --check
step "that has restarted no other pod" test "$ids" = "$(pod_ids)"
step "an upgrade begins to restart the four" upgrade --set config.slot.max_failures=8
step "it replaces the last pod" kubectl wait statefulset/strongroom --for 'jsonpath={.status.updatedReplicas}=1' --timeout 1m
kill -STOP "$controllers" # so that the pause lasts on a slow machine, too
step "all pods are ready in the pause that follows" kubectl wait pod/strongroom-3 --for condition=Ready --timeout 1m
changes_nothing "a second upgrade is refused nevertheless" "still restarting pods" upgrade --set config.slot.max_failures=7
kill -CONT "$controllers"
changes_nothing "and so is a rollback" "not all members are ready" helm rollback strongroom
step "the rollout ends" roll_out play_block "Upgrade or change options" 2
check_one_host_at_a_time
ids=$(pod_ids)
step "the page removes the fourth host" play_block "Add or remove a host" 2
step "three members are in sync" eventually saying "3 of 3" kubectl exec strongroom-0 -- strongroom cluster status --check
step "all three are voters" eventually is_healthy strongroom-0
step "that has restarted none of them" test "$ids" = "$(pod_ids)"
step "the application still signs" sign_again

step "helm uninstalls the chart" helm uninstall strongroom
step "the pods go" kubectl wait pod --selector app.kubernetes.io/name=strongroom --for delete --timeout 2m
step "installing it again needs no passwords" play_block "Install the chart" 2
step "the cluster is back" eventually is_healthy strongroom-2
step "the application signs with the same key" sign_again
check_no_crash
