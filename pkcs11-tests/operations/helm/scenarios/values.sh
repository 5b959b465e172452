# shellcheck shell=bash disable=SC2154 # `run` sets the variables.
# Checks the chart's values against the API server, in the namespace `values`, where no pod runs.

install_with() { # install_with OPTION…
    helm install trial "$chart" --namespace values --set image.repository=registry.example/strongroom,existingSecret=good "$@"
}

create_secret() { # create_secret NAME SEAL-KEY JOIN-SECRET [KEY=VALUE…]
    local pairs=("seal-key=$2" "join-secret=$3" "${@:4}")
    kubectl create secret generic "$1" --namespace values "${pairs[@]/#/--from-literal=}" >/dev/null
}

check_bad_values() {
    local setting value
    # The schema reports /a/b, or an unknown 'b' at /a. The templates report a.b.
    while read -r setting; do
        value=${setting%%[=[]*}
        fails "helm install names $setting" "${value//./[./]}|/${value%.*}': additional properties '${value##*.}'|properties '$value'" \
            install_with --set "$setting"
    done <<END
replicas=2
replicas=three
replica=3
image.repository=
image.repository=registry.example/strongroom:0.7.0
existingSecret=
existingSecret=absent
token.label=ééééééééééééééééé
token.resetPolicy=never
token.resetThreshold=3
config.service.listen=0.0.0.0:1
config.service.max_staleness=4s
config.kdf.passes=0
config.allow.triple_des=true,config.slot.approved_only=true
persistence.size=10m
networkPolicy.clients[0].podSelecter.app=web
antiAffinity.topologyKey=
repairRevision=true
podSecurityContext=none
END
    fails "helm install refuses a name that no Service can have" "release's name" helm install 1st "$chart" --namespace values
    fails "--create-namespace does not hide a missing Secret" "existingSecret: .*does not exist" \
        install_with --namespace absent --create-namespace
    refused "that creates no namespace" kubectl get namespace absent
    fails "the image of 0.4.0 needs a user ID" "needs a runAsUser" install_with --set image.tag=0.4.0 --set-json 'podSecurityContext={}'

    create_secret short-seal "${key:1}" "$key" "${passwords[@]}"
    create_secret short-join "$key" "${key::31}" "${passwords[@]}"
    create_secret no-user "$key" "$key" "${passwords[0]}"
    fails "helm install names a bad seal key" "existingSecret: .*seal-key" install_with --set existingSecret=short-seal
    cp "$work/output" "$work/message"
    refused "the message does not contain it" grep -F "${key:1}" "$work/message"
    fails "helm install names a short join secret" "existingSecret: .*join-secret" install_with --set existingSecret=short-join
    fails "helm install names a missing password" "existingSecret: .*user-password" install_with --set existingSecret=no-user
}

check_other_values() {
    cat >"$work/values.yaml" <<'END'
replicas: 5
image: { tag: "1.2" }
imagePullSecrets: [{ name: registry }]
token: { label: "$(POD_NAME): 'x'", resetPolicy: quorum, resetThreshold: 3 }
config:
  slot: { defaults: cloudhsm, one_host_only: true }
  allow: { triple_des: true }
  kdf: { memory_kib: 4194304 }
  cluster: { durability: local, confine_etcd: false }
  service: { memory_mib: 1048576, max_staleness: 10m }
persistence: { storageClass: fast }
resources: { limits: { cpu: 2, memory: 2Gi } }
networkPolicy: { clients: [], monitoring: [{ namespaceSelector: { matchLabels: { team: monitoring } } }] }
antiAffinity: { required: false, topologyKey: topology.kubernetes.io/zone }
clusterDomain: example.internal
nodeSelector: { pool: hsm }
tolerations: [{ key: hsm, operator: Exists }]
priorityClassName: system-cluster-critical
podAnnotations: { owner: pki }
podSecurityContext: { runAsUser: 1000650000, fsGroup: 1000650000 }
END
    step "helm installs the chart with other values" install_with --values "$work/values.yaml" --set existingSecret=no-user
    step "Pod Security admits all five pods" kubectl wait pod/trial-4 --namespace values --for create --timeout 1m
    kubectl get configmap trial --namespace values --output 'jsonpath={.data.config\.toml}' >"$work/rendered.toml"
    # A command that needs no token, and fails on a configuration that is not valid.
    step "Strongroom accepts the rendered configuration" "$strongroom" --config "$work/rendered.toml" slot list
    fails "without ready pods, a refusal still says that the size would change" "would drop pods .*replicas=5" \
        helm upgrade trial "$chart" --namespace values --reuse-values --set replicas=3
    step "helm uninstalls it" helm uninstall trial --namespace values
    fails "installing it again with three pods is refused" "trial-3, .*may still be a member" install_with
}

check_values() {
    local key passwords=(officer-password="$so_pin" user-password="$pin")
    key=$(openssl rand -hex 32)
    kubectl create namespace values >/dev/null
    kubectl label namespace values pod-security.kubernetes.io/enforce=restricted >/dev/null
    wait_for kubectl get serviceaccount default --namespace values || failed "the controllers run"
    create_secret good "$key" "$key" "${passwords[@]}"
    step "helm lint accepts the chart" helm lint --strict "$chart" --set image.repository=strongroom,existingSecret=good
    step "the chart has the version of the command" \
        grep -x "appVersion: $("$strongroom" --version | cut -d' ' -f2)" "$chart/Chart.yaml"
    step "helm template needs no API server" env KUBECONFIG=/dev/null \
        helm template trial "$chart" --is-upgrade --set image.repository=strongroom,existingSecret=absent --output-dir "$work/rendered"
    step "the API server accepts its output" kubectl apply --dry-run=server --recursive --filename "$work/rendered"
    refused "it has no hook" grep -r helm.sh/hook "$work/rendered"
    check_bad_values
    check_other_values
}

check_values
