# Unit tests of alerts.yml: promtool test rules *.test.yml
#
# Each check lists all alerts that fire at its time, so it also fails if an unrelated alert fires. Every test has a
# series `up`, without which StrongroomNotScraped would fire.
rule_files:
  - alerts.yml
evaluation_interval: 1m

tests:
  - name: only other programs are scraped
    interval: 1m
    input_series:
      - series: 'up{job="node", instance="a"}'
        values: 0x10
    promql_expr_test:
      - expr: &firing group without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomNotScraped"}'}

  - name: a restart is quiet, and an outage is not
    interval: 1m
    input_series:
      - series: 'up{job="strongroom", instance="a"}'
        values: 1 0 1x7 0x5
      - series: 'up{job="strongroom", instance="b"}'
        values: 1x3 0x11
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomHostDown", job="strongroom", instance="b"}'}
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomHostDown", job="strongroom", instance="a"}'}
          - {value: 1, labels: '{alertname="StrongroomHostDown", job="strongroom", instance="b"}'}
          - {value: 1, labels: '{alertname="StrongroomAllHostsDown", job="strongroom"}'}

  - name: the services disappear, and only an agent answers
    interval: 1m
    input_series:
      - series: 'up{job="strongroom", instance="a"}'
        values: 1x90
      - series: 'strongroom_service_ready{job="strongroom", instance="b"}'
        values: 1 1 stale
      - series: 'strongroom_service_ready{job="strongroom", instance="c"}'
        values: 1 0 0 0 stale
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomAllHostsDown", job="strongroom"}'}

  - name: a token does not open
    interval: 1m
    input_series:
      - series: 'up{job="strongroom", instance="a"}'
        values: 1x90
      - series: 'strongroom_token_up{job="strongroom", instance="a", slot="0"}'
        values: 1x5
      - series: 'strongroom_token_up{job="strongroom", instance="a", slot="1"}'
        values: 1 1 0x3
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples: []
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomTokenUnavailable", job="strongroom", instance="a", slot="1"}'}

  - name: one host has damage and has repaired a record, and the clock of another is wrong
    interval: 1m
    input_series:
      - series: 'up{job="strongroom", instance="a"}'
        values: 1x90
      - series: 'strongroom_token_damaged{job="strongroom", instance="a", slot="0", part="records"}'
        values: 0 1 0 1x5
      - series: 'strongroom_service_stale{job="strongroom", instance="a", slot="0", reason="damaged"}'
        values: _ _ _ 1x5
      - series: 'strongroom_cluster_repaired_records_total{job="strongroom", instance="a"}'
        values: 0x3 1x5
      - series: 'strongroom_cluster_peer_clock_offset_seconds{job="strongroom", instance="a", peer="b"}'
        values: 2x8
      - series: 'strongroom_cluster_peer_clock_offset_seconds{job="strongroom", instance="a", peer="c"}'
        values: -600x8
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomTokenDamaged", job="strongroom", instance="a", slot="0", part="records"}'}
          - {value: 1, labels: '{alertname="StrongroomRecordRepaired", job="strongroom", instance="a"}'}
          - {value: 1, labels: '{alertname="StrongroomClocksDiffer", job="strongroom", instance="a", peer="c"}'}

  - name: a host is stale for changing reasons, and then refuses clients
    interval: 1m
    input_series:
      - series: 'up{job="strongroom", instance="a"}'
        values: 1x90
      - series: 'strongroom_service_stale{job="strongroom", instance="a", slot="0", reason="disconnected"}'
        values: 1 stale 1x5
      - series: 'strongroom_service_stale{job="strongroom", instance="a", slot="0", reason="connecting"}'
        values: _ 1 stale
      - series: 'strongroom_service_availability{job="strongroom", instance="a", slot="0", state="refusing"}'
        values: 0x3 1x3
      - series: 'strongroom_cluster_fresh{job="strongroom", instance="b"}'
        values: 1 0 1 1 0x3
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomHostStale", job="strongroom", instance="a"}'}
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomHostStale", job="strongroom", instance="a"}'}
          - {value: 1, labels: '{alertname="StrongroomHostStale", job="strongroom", instance="b"}'}
          - {value: 1, labels: '{alertname="StrongroomHostRefusing", job="strongroom", instance="a", slot="0", state="refusing"}'}

  - name: a drain is forgotten
    interval: 1m
    input_series:
      - series: 'up{job="strongroom", instance="a"}'
        values: 1x90
      - series: 'strongroom_service_availability{job="strongroom", instance="a", slot="0", state="draining"}'
        values: 1x60
      - series: 'strongroom_service_availability{job="strongroom", instance="b", slot="0", state="fresh"}'
        values: 1x60
    promql_expr_test:
      - expr: *firing
        eval_time: 59m
        exp_samples: []
      - expr: *firing
        eval_time: 60m
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomHostLeftDraining", job="strongroom", instance="a", slot="0", state="draining"}'}

  - name: one partitioned host is not a lost quorum
    interval: 1m
    input_series:
      - series: 'up{job="strongroom", instance="a"}'
        values: 1x90
      - series: 'strongroom_cluster_connected{job="strongroom", instance="a"}'
        values: 0x12
      - series: 'strongroom_cluster_connected{job="strongroom", instance="b"}'
        values: 1x9 0x2
      - series: 'strongroom_cluster_tolerated_failures{job="strongroom", instance="a"}'
        values: -1x12
      - series: 'strongroom_cluster_tolerated_failures{job="strongroom", instance="b"}'
        values: 1 0x8 -1x2
      - series: 'strongroom_cluster_etcd_voters{job="strongroom", instance="b"}'
        values: 3x12
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomNoFailureTolerated", job="strongroom"}'}
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomQuorumLost", job="strongroom"}'}

  - name: the worst view of a fresh host counts, and one host is enough to see a clone
    interval: 1m
    input_series:
      - series: 'up{job="strongroom", instance="a"}'
        values: 1x90
      - series: 'strongroom_cluster_etcd_voters{job="strongroom", instance="a"}'
        values: 3x12
      - series: 'strongroom_cluster_tolerated_failures{job="strongroom", instance="a"}'
        values: 1x12
      - series: 'strongroom_cluster_tolerated_failures{job="strongroom", instance="b"}'
        values: 0x12
      - series: 'strongroom_cluster_fresh{job="strongroom", instance="b"}'
        values: 0 1x11
      - series: 'strongroom_cluster_cloned_members{job="strongroom", instance="a"}'
        values: 0x4 1x7
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomNoFailureTolerated", job="strongroom"}'}
          - {value: 1, labels: '{alertname="StrongroomMemberCloned", job="strongroom"}'}

  - name: a cluster with one voter is not degraded
    interval: 1m
    input_series:
      - series: 'up{job="strongroom", instance="a"}'
        values: 1x90
      - series: 'strongroom_cluster_tolerated_failures{job="strongroom", instance="a"}'
        values: 0x10
      - series: 'strongroom_cluster_etcd_voters{job="strongroom", instance="a"}'
        values: 1x10
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples: []

  - name: a member differs, and what an old host reports is ignored
    interval: 1m
    input_series:
      - series: 'up{job="strongroom", instance="a"}'
        values: 1x90
      - series: 'strongroom_cluster_member_info{job="strongroom", instance="a", member="a"}'
        values: 1x3
      - series: 'strongroom_cluster_member_info{job="strongroom", instance="b", member="a"}'
        values: 1x3
      - series: 'strongroom_cluster_peer_digest_differs{job="strongroom", instance="old", peer="b"}'
        values: 1x3
      - series: 'strongroom_cluster_peer_digest_differs{job="strongroom", instance="a", peer="b"}'
        values: 0x3
      - series: 'strongroom_cluster_peer_digest_differs{job="strongroom", instance="a", peer="c"}'
        values: 0 1x2
      - series: 'strongroom_cluster_peer_digest_differs{job="strongroom", instance="b", peer="c"}'
        values: 0 1x2
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomMembersDiffer", job="strongroom", peer="c"}'}

  - name: a partitioned member does not implicate the others
    interval: 1m
    input_series:
      - series: 'up{job="strongroom", instance="a"}'
        values: 1x90
      - series: 'strongroom_cluster_peer_in_step{job="strongroom", instance="a", peer="b"}'
        values: 1x10
      - series: 'strongroom_cluster_peer_in_step{job="strongroom", instance="a", peer="c"}'
        values: 0x10
      - series: 'strongroom_cluster_peer_in_step{job="strongroom", instance="c", peer="b"}'
        values: 0x10
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomMemberOutOfSync", job="strongroom", peer="c"}'}

  - name: a value is rejected, and the counter is reset by a restart
    interval: 1m
    input_series:
      - series: 'up{job="strongroom", instance="a"}'
        values: 1x90
      - series: 'strongroom_cluster_refused_values_total{job="strongroom", instance="a"}'
        values: 0x4 1x70
      - series: 'strongroom_cluster_refused_values_total{job="strongroom", instance="b"}'
        values: 3x2 0x70
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomValuesRejected", job="strongroom", instance="a"}'}
      - expr: *firing
        eval_time: 70m
        exp_samples: []

  - name: etcd fills up
    interval: 1m
    input_series:
      - series: 'up{job="strongroom", instance="a"}'
        values: 1x90
      - series: 'strongroom_cluster_etcd_warnings{job="strongroom", instance="a"}'
        values: 0 1x15
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: []
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomEtcdNearlyFull", job="strongroom"}'}

  - name: a token's users are locked
    interval: 1m
    input_series:
      - series: 'up{job="strongroom", instance="a"}'
        values: 1x90
      - series: 'strongroom_token_users{job="strongroom", instance="a", slot="0", role="officer"}'
        values: 2x20
      - series: 'strongroom_token_locked_users{job="strongroom", instance="a", slot="0", role="officer"}'
        values: 0x9 1x4 2x5
      - series: 'strongroom_token_locked_users{job="strongroom", instance="a", slot="0", role="user"}'
        values: 1x4 2x2 1x12
      - series: 'strongroom_token_locked_users{job="strongroom", instance="b", slot="0", role="user"}'
        values: 1x4 2x2 1x12
      - series: 'strongroom_token_users{job="strongroom", instance="a", slot="1", role="officer"}'
        values: 0x20
      - series: 'strongroom_token_locked_users{job="strongroom", instance="a", slot="1", role="officer"}'
        values: 0x20
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomUserLocked", job="strongroom", slot="0", role="user"}'}
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomUserLocked", job="strongroom", slot="0", role="officer"}'}
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomUserLocked", job="strongroom", slot="0", role="officer"}'}
          - {value: 1, labels: '{alertname="StrongroomAllOfficersLocked", job="strongroom", slot="0"}'}

  - name: an officer bypasses approval for the second time
    interval: 1m
    input_series:
      - series: 'up{job="strongroom", instance="a"}'
        values: 1x20
      - series: 'strongroom_token_emergency_commands{job="strongroom", instance="a", slot="0"}'
        values: 1x9 2x9
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomEmergencyCommand", job="strongroom", slot="0"}'}

  - name: the scheduled backups of the only host that makes them stop
    interval: 1m
    input_series:
      - series: 'up{job="strongroom", instance="a"}'
        values: 1x140
      - series: 'strongroom_token_last_backup_timestamp_seconds{job="strongroom", instance="a", slot="0"}'
        values: 60x140
      - series: 'strongroom_token_backup_interval_seconds{job="strongroom", instance="a", slot="0"}'
        values: 3600x140
      - series: 'strongroom_token_last_backup_timestamp_seconds{job="strongroom", instance="b", slot="0"}'
        values: 0x140
      - series: 'strongroom_token_last_backup_timestamp_seconds{job="strongroom", instance="a", slot="1"}'
        values: 60x140
    promql_expr_test:
      - expr: *firing
        eval_time: 136m
        exp_samples: []
      - expr: *firing
        eval_time: 137m
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomBackupOverdue", job="strongroom", slot="0"}'}

  - name: expiry dates come within 14 days
    interval: 1m
    input_series:
      - series: 'up{job="strongroom", instance="a"}'
        values: 1x90
      - series: 'strongroom_token_next_expiry_timestamp_seconds{job="strongroom", instance="a", slot="0", kind="certificate"}'
        values: 1209900x30
      - series: 'strongroom_token_next_expiry_timestamp_seconds{job="strongroom", instance="a", slot="0", kind="client"}'
        values: 9000000x30
      - series: 'strongroom_cluster_certificate_expiry_timestamp_seconds{job="strongroom", instance="a", file="ca"}'
        values: 1209900x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples: []
      - expr: *firing
        eval_time: 21m
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomExpiresSoon", job="strongroom", slot="0", kind="certificate"}'}
          - {value: 1, labels: '{alertname="StrongroomEtcdCertificateExpiresSoon", job="strongroom", instance="a", file="ca"}'}

  - name: failed logins add up over the hosts
    interval: 1m
    input_series:
      - series: 'up{job="strongroom", instance="a"}'
        values: 1x90
      - series: 'strongroom_service_failed_logins_total{job="strongroom", instance="a", reason="wrong_password"}'
        values: 0+1x14 15+2x10
      - series: 'strongroom_service_failed_logins_total{job="strongroom", instance="b", reason="locked"}'
        values: 0x14 0+1x10
    promql_expr_test:
      - expr: *firing
        eval_time: 14m
        exp_samples: []
      - expr: *firing
        eval_time: 25m
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomManyFailedLogins", job="strongroom"}'}

  - name: only lasting faults of the host count as failing calls
    interval: 1m
    input_series:
      - series: 'up{job="strongroom", instance="a"}'
        values: 1x90
      - series: 'strongroom_service_errors_total{job="strongroom", instance="a", code="CKR_ATTRIBUTE_TYPE_INVALID"}'
        values: 0+500x20
      - series: 'strongroom_service_errors_total{job="strongroom", instance="a", code="CKR_GENERAL_ERROR"}'
        values: 0 0 1x18
      - series: 'strongroom_service_errors_total{job="strongroom", instance="a", code="CKR_DEVICE_ERROR"}'
        values: 0x9 1+1x10
      - series: 'strongroom_kms_requests_total{job="strongroom", instance="b", error="AccessDeniedException"}'
        values: 0+5x20
      - series: 'strongroom_kms_requests_total{job="strongroom", instance="b", error="InternalException"}'
        values: 0x9 1+1x10
    promql_expr_test:
      - expr: *firing
        eval_time: 7m
        exp_samples: []
      - expr: *firing
        eval_time: 14m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomCallsFailing", job="strongroom", instance="a", code="CKR_DEVICE_ERROR"}'}
          - {value: 1, labels: '{alertname="StrongroomKmsRequestsFailing", job="strongroom", instance="b"}'}

  - name: connections are refused
    interval: 1m
    input_series:
      - series: 'up{job="strongroom", instance="a"}'
        values: 1x90
      - series: 'strongroom_service_refused_connections_total{job="strongroom", instance="a"}'
        values: 0+1x12
      - series: 'strongroom_service_refused_connections_total{job="strongroom", instance="b"}'
        values: 0 9x11
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples: []
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomConnectionsRefused", job="strongroom", instance="a"}'}

  - name: slow signatures count, and slow key generation does not
    interval: 1m
    input_series:
      - series: 'up{job="strongroom", instance="a"}'
        values: 1x90
      - series: 'strongroom_service_call_duration_seconds_bucket{job="strongroom", instance="a", operation="sign", le="0.25"}'
        values: 0+80x12
      - series: 'strongroom_service_call_duration_seconds_bucket{job="strongroom", instance="a", operation="sign", le="1.0"}'
        values: 0+100x12
      - series: 'strongroom_service_call_duration_seconds_bucket{job="strongroom", instance="a", operation="sign", le="+Inf"}'
        values: 0+100x12
      - series: 'strongroom_service_call_duration_seconds_bucket{job="strongroom", instance="b", operation="sign", le="0.25"}'
        values: 0+95x12
      - series: 'strongroom_service_call_duration_seconds_bucket{job="strongroom", instance="b", operation="sign", le="1.0"}'
        values: 0+100x12
      - series: 'strongroom_service_call_duration_seconds_bucket{job="strongroom", instance="b", operation="sign", le="+Inf"}'
        values: 0+100x12
      - series: 'strongroom_service_call_duration_seconds_bucket{job="strongroom", instance="b", operation="write", le="0.25"}'
        values: 0+0x12
      - series: 'strongroom_service_call_duration_seconds_bucket{job="strongroom", instance="b", operation="write", le="1.0"}'
        values: 0+100x12
      - series: 'strongroom_service_call_duration_seconds_bucket{job="strongroom", instance="b", operation="write", le="+Inf"}'
        values: 0+100x12
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples: []
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomSlowCalls", job="strongroom", instance="a", operation="sign"}'}
