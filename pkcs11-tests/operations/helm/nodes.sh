# shellcheck shell=bash disable=SC2154 # `run` sets the variables.
# The nodes, their images, the scheduler and kubelet.py.

create_image() { # create_image TAG DIRECTORY: of the command and the library in that directory
    local image=$TEST_NODE/images/registry.example/strongroom:$1 variables=("${image_env[@]}")
    image_tree "$image/rootfs" "$2/strongroom" "$2/libstrongroom.so" \
        "${TEST_ETCD:-${CARGO_TARGET_DIR:-$root/target}/libexec/strongroom/etcd}"
    # Unlike the image's command, one that embeds the library also registers it with p11-kit, and needs a place for that.
    XDG_CONFIG_HOME=$work/trial-$1/config "$2/strongroom" install-library --prefix "$work/trial-$1" >/dev/null
    [ ! -e "$work/trial-$1/config" ] || variables+=(XDG_CONFIG_HOME=/strongroom/config)
    jq -n --arg entrypoint "$image_entrypoint" --arg directory "$image_directory" \
        '{entrypoint: [$entrypoint], $directory, env: $ARGS.positional}' --args "${variables[@]}" >"$image/config.json"
}

create_application_image() { # of this machine's /usr
    local image=$TEST_NODE/images/registry.example/debian-opensc:12
    mkdir -p "$image/rootfs"
    ln -s usr/lib usr/lib64 "$image/rootfs"
    cp "$tests/load.py" "$image/rootfs"
    echo '{"entrypoint": [], "directory": "/", "env": ["PATH=/usr/bin"], "host_paths": ["/usr"]}' >"$image/config.json"
}

start_scheduler() { # without the plugins for volumes, because no storage driver binds the claims
    cat >"$control_plane/scheduler.yaml" <<END
apiVersion: kubescheduler.config.k8s.io/v1
kind: KubeSchedulerConfiguration
clientConnection: { kubeconfig: "$KUBECONFIG" }
leaderElection: { leaderElect: false }
profiles: [{ plugins: { multiPoint: { disabled: [name: VolumeBinding, name: VolumeZone, name: NodeVolumeLimits] } } }]
END
    background kube-scheduler.log "$root/ci/tool" kube-scheduler --config "$control_plane/scheduler.yaml" --secure-port 0
}

node_count=0
add_node() {
    node_count=$((node_count + 1))
    kubectl create --filename - >/dev/null <<END
apiVersion: v1
kind: Node
metadata: { name: node-$node_count, labels: { kubernetes.io/hostname: node-$node_count } }
status:
  capacity: { cpu: 2, memory: 4Gi, pods: 10 }
  addresses: [{ type: InternalIP, address: 127.0.0.1 }]
END
}

kill_node_of() { # kill_node_of POD
    kubectl taint node "$(kubectl get pod "$1" --output 'jsonpath={.spec.nodeName}')" node.kubernetes.io/unreachable:NoSchedule &&
        kubectl wait "pod/$1" --for condition=Ready=false
}

is_unschedulable() { # is_unschedulable POD
    kubectl get pod "$1" --output 'jsonpath={.status.conditions[*].message}' | grep anti-affinity
}

set_dns_ttl() { # set_dns_ttl SECONDS
    echo "$1" >"$TEST_NODE/dns-ttl.new" && mv "$TEST_NODE/dns-ttl.new" "$TEST_NODE/dns-ttl"
}

start_nodes() { # start_nodes COUNT [OPTION…]: options.py has the options
    create_image "$(sed -n 's/^appVersion: //p' "$chart/Chart.yaml")" "$(dirname "$module")"
    create_application_image
    set_dns_ttl 5
    start_scheduler
    while ((node_count < $1)); do add_node; done
    background kubelet.log /usr/bin/python3 "$tests/kubelet.py" "$TEST_NODE" hsm "$control_plane" "${@:2}"
}
