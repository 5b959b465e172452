# shellcheck shell=bash disable=SC2154 # `run` sets the variables.
# Upgrades a release that has the chart and the image of 0.4.0, and its tokens in the root of volumes of mode 0777.
start_nodes 3 --open-volumes
create_image 0.4.0 "$TEST_EARLIER_RELEASES/656116e"
git -c safe.directory="$root" -C "$root" archive --prefix old/ 656116e:examples/helm | tar -x
cp old/application.yaml .
sed -i 's/strongroom client invite/strongroom serve enroll/' README.md # The pods of 0.4.0 know only this name.

step "the page creates the Secret" play_block "Install the chart" 1
step "the chart of 0.4.0 forms a cluster" roll_out helm install strongroom old/strongroom \
    --set image.repository=registry.example/strongroom,image.tag=0.4.0,existingSecret=strongroom,config.slot.max_failures=7
step "it has three voters" eventually is_healthy strongroom-2
check_first_signature
start_load

step "an earlier change of size has left a claim" create_claim hsm data-strongroom-3
changes_nothing "this chart does not assume that its host was removed" "strongroom-3, .*may still be a member" upgrade
kubectl delete pvc data-strongroom-3 >/dev/null
step "this chart takes over its values, which pin the old image" roll_out upgrade
step "the cluster is healthy" eventually is_healthy strongroom-0
step "the image follows" roll_out upgrade --set image.tag=
says "the pods run it" "$("$strongroom" --version | cut -d' ' -f2)" kubectl exec strongroom-0 -- strongroom --version
step "the cluster is healthy again" eventually is_healthy strongroom-0
stop_load
check_one_host_at_a_time
step "each pod has kept its option" test "$(grep -lx 'max_failures = 7' "$TEST_NODE"/claims/*/config.toml | wc -l)" = 3
step "the application signs with the same key" sign_again

fails "doctor says how to give an old token a private directory" "From the chart of 0.4.0" kubectl exec strongroom-0 -- strongroom doctor
step "the page discards that volume" play_block "Replace a lost volume" 1
step "the new pod exists" eventually kubectl get pod strongroom-0
step "the pod joins again" play_block "Replace a lost volume" 2
step "doctor now finds no problem" eventually kubectl exec strongroom-0 -- strongroom doctor
check_no_crash
