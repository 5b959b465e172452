# shellcheck shell=bash disable=SC2154 # `run` sets the variables.
# Grows to five hosts and rolls back to three, on a platform with only IPv6, assigned user IDs and volumes of mode 0777.
start_nodes 5 --ipv6 --open-volumes --assigned-id 1000650000
values=(--set image.repository=registry.example/strongroom --set existingSecret=strongroom --set-json 'podSecurityContext={}')

step "the page creates the Secret" play_block "Install the chart" 1
step "helm install names an image that does not exist" helm install strongroom ./strongroom "${values[@]}" --set image.tag=absent
changes_nothing "the correction is refused" "repairRevision=2 and then delete these pods" upgrade --set image.tag=
step "the override applies it" upgrade --set image.tag=,repairRevision=2
step "the new pods form a cluster" roll_out kubectl delete pod strongroom-{0,1} --timeout 1m
step "it has three voters" eventually is_healthy strongroom-2
step "doctor accepts a volume of mode 0777" kubectl exec strongroom-0 -- strongroom doctor
step "and one of mode 2777" kubectl exec strongroom-1 -- strongroom doctor
printf '[[slot]]\nservice = "unix:/var/lib/strongroom/private/token-0.socket"\n' >"$TEST_NODE/pods/strongroom-1/volumes/tmp/socket.toml"
step "the assigned user may use the socket" kubectl exec strongroom-1 -- strongroom key list \
    --config /tmp/socket.toml --password-file /run/secrets/strongroom/user-password
check_first_signature
start_load

ids=$(pod_ids)
step "helm upgrade adds two pods" upgrade --set replicas=5
helm get all strongroom >"$work/release"
refused "the release names no user or group" grep -E '^ *(runAsUser|runAsGroup|fsGroup):|10001' "$work/release"
mkdir lines
for pod in strongroom-{3,4}; do as_officer cluster invite "$pod" >"lines/$pod" 2>"$work/output" || failed "an officer invites $pod"; done
step "they join" roll_out kubectl create secret generic strongroom-invitations --from-file lines
step "five hosts vote" eventually is_healthy strongroom-4 2

changes_nothing "an upgrade without the values is refused" "Add --reuse-values" helm upgrade strongroom ./strongroom --set image.tag=next
changes_nothing "so is one that forgets the size" "strongroom-3, strongroom-4\. To keep them, add --reuse-values" \
    helm upgrade strongroom ./strongroom "${values[@]}"
changes_nothing "so is a rollback to three" "drop members of the cluster: strongroom-3, strongroom-4\." helm rollback strongroom 2
step "the page ends the pending rollback" play_block "Upgrade or change options" 2
changes_nothing "an upgrade drops no single member either" "drop members of the cluster: strongroom-4\." upgrade --set replicas=4
step "a member drains" kubectl exec strongroom-4 -- strongroom serve drain
step "its pod is not ready, like that of a removed host" kubectl wait pod/strongroom-4 --for condition=Ready=false
changes_nothing "an upgrade still does not drop it" "drop members of the cluster: strongroom-4\." upgrade --set replicas=4
step "kubectl drops it regardless" kubectl scale statefulset/strongroom --replicas 4
changes_nothing "the next upgrade finds the member without a pod" "drop members of the cluster: strongroom-4\." upgrade --set replicas=4

for pod in strongroom-{4,3}; do step "an officer removes $pod" as_officer cluster remove "$pod"; done
step "the others are in sync" eventually saying "3 of 3" kubectl exec strongroom-0 -- strongroom cluster status --check
step "the rollback to three now succeeds" roll_out helm rollback strongroom 2 --force-conflicts
step "three hosts vote" eventually is_healthy strongroom-0
step "no change of size has restarted them" test "$ids" = "$(pod_ids)"
step "the surplus claims go" kubectl delete pvc data-strongroom-{3,4}

step "an upgrade names an image that does not exist" upgrade --set image.tag=absent
step "it stops at the last pod" eventually saying :absent kubectl get pod strongroom-2 --output 'jsonpath={.spec.containers[0].image}'
step "a rollback repairs that" roll_out helm rollback strongroom
step "the pod finds its token again" eventually is_healthy strongroom-2
step "doctor accepts it after fsGroup" kubectl exec strongroom-2 -- strongroom doctor
stop_load
check_no_crash
