# ../README.md explains how to install the chart. values.schema.json has the range of each value.

image:
  # Required: where you have pushed the image that `ci/package` builds.
  repository: ""
  # Default: the chart's appVersion. To pin the image, append its digest: 0.7.0@sha256:…
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Required: the Secret with the keys seal-key, join-secret, officer-password and user-password.
existingSecret: ""

# The number of hosts. Three tolerate one failure, and five tolerate two. Each needs a node.
replicas: 3

# The upgrade that creates this revision of the release skips the checks that protect the quorum. A refusal names the
# number. Later upgrades are checked again, even with --reuse-values.
repairRevision: 0

# Read only when the token is created.
token:
  label: strongroom
  # keeps, quorum or destroys. It cannot be changed later.
  resetPolicy: keeps
  # With quorum: the number of officers who reset a password. Default: 2.
  resetThreshold: null

# Options of config.toml, by table. A change restarts the pods one at a time.
config:
  slot: {}      # max_failures, min_pin_length, defaults, token_ivs, approved_only, one_host_only
  allow: {}     # the switches that relax the key protection rules
  kdf: {}       # memory_kib, passes
  cluster: {}   # durability, quorum_timeout_ms, confine_etcd
  service:      # connections, request_mib, memory_mib, login_hours, max_staleness
    # The service's own default is half of the node's memory.
    memory_mib: 512

# Each pod's volume. Kubernetes does not let an upgrade change these.
persistence:
  size: 10Gi
  # Default: the cluster's default class. It must be block storage or a local disk.
  storageClass: ""

resources:
  requests:
    cpu: 250m
    memory: 1Gi

# Replaces the default, {runAsUser: 10001, runAsGroup: 10001, fsGroup: 10001}. Set {} where the platform assigns these IDs,
# as OpenShift does. A pod needs an fsGroup to read its Secret. Do not change the IDs after the installation.
podSecurityContext: null

networkPolicy:
  enabled: true
  # Who may reach port 9466 besides the hosts, as the peers of a NetworkPolicy. An empty list admits nobody.
  clients:
    - podSelector:
        matchLabels:
          strongroom-client: "true"
  # Who may reach the metrics on port 9465, which has no authentication.
  monitoring: []

antiAffinity:
  # With false, hosts may share a node, and then fail together.
  required: true
  # topology.kubernetes.io/zone puts each host into another zone.
  topologyKey: kubernetes.io/hostname

clusterDomain: cluster.local
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
