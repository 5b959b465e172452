# Tests of the rules that wait for days, in the manner of alerts.test.yml. They evaluate hourly, which keeps them quick.
rule_files:
  - alerts.yml
evaluation_interval: 1h

tests:
  - name: an upgrade is unfinished
    interval: 1h
    input_series:
      - series: 'up{job="strongroom", instance="a"}'
        values: 1x90
      - series: 'strongroom_cluster_member_info{job="strongroom", instance="a", member="a", version="0.4.0"}'
        values: 1x25
      - series: 'strongroom_cluster_member_info{job="strongroom", instance="a", member="b", version="0.5.0"}'
        values: 1x25
      - series: 'strongroom_cluster_member_info{job="strongroom-eu", instance="c", member="c", version="0.4.0"}'
        values: 1x25
      - series: 'strongroom_cluster_member_info{job="strongroom-eu", instance="c", member="d", version="0.4.0"}'
        values: 1x25
    promql_expr_test:
      - expr: &firing group without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 23h
        exp_samples: []
      - expr: *firing
        eval_time: 1d
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomMixedVersions", job="strongroom"}'}

  - name: backups without a schedule
    interval: 1h
    input_series:
      - series: 'up{job="strongroom", instance="a"}'
        values: 1x175
      - series: 'strongroom_token_last_backup_timestamp_seconds{job="strongroom", instance="a", slot="0"}'
        values: 0x24 90000x150
      - series: 'strongroom_token_last_backup_timestamp_seconds{job="strongroom", instance="a", slot="1"}'
        values: 60x175
    promql_expr_test:
      - expr: *firing
        eval_time: 23h
        exp_samples: []
      - expr: *firing
        eval_time: 1d
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomNoBackup", job="strongroom", slot="0"}'}
      - expr: *firing
        eval_time: 7d
        exp_samples: []
      - expr: *firing
        eval_time: 7d2h
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomBackupOverdue", job="strongroom", slot="1"}'}

  - name: a rotation is forgotten
    interval: 1h
    input_series:
      - series: 'up{job="strongroom", instance="a"}'
        values: 1x170
      - series: 'strongroom_token_pending_rotations{job="strongroom", instance="a", slot="0"}'
        values: 1x170
      - series: 'strongroom_token_pending_rotations{job="strongroom", instance="a", slot="1"}'
        values: 0x170
    promql_expr_test:
      - expr: *firing
        eval_time: 6d23h
        exp_samples: []
      - expr: *firing
        eval_time: 7d
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomRotationUnfinished", job="strongroom", slot="0"}'}

  - name: a missed scrape restarts no wait
    interval: 1h
    input_series:
      - series: 'up{job="strongroom", instance="a"}'
        values: 1x170
      - series: 'strongroom_token_pending_rotations{job="strongroom", instance="a", slot="0"}'
        values: 1x159 stale 1x7 0
      - series: 'strongroom_token_last_backup_timestamp_seconds{job="strongroom", instance="a", slot="0"}'
        values: 0x159 stale 0x7 608000
      - series: 'strongroom_cluster_member_info{job="strongroom", instance="a", member="a", version="0.4.0"}'
        values: 1x159 stale 1x10
      - series: 'strongroom_cluster_member_info{job="strongroom", instance="a", member="b", version="0.5.0"}'
        values: 1x159 stale 1x10
    promql_expr_test:
      - expr: *firing
        eval_time: 7d
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomMixedVersions", job="strongroom"}'}
          - {value: 1, labels: '{alertname="StrongroomNoBackup", job="strongroom", slot="0"}'}
          - {value: 1, labels: '{alertname="StrongroomRotationUnfinished", job="strongroom", slot="0"}'}
      - expr: *firing
        eval_time: 7d1h
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomMixedVersions", job="strongroom"}'}

  - name: a host keeps waiting for its token
    interval: 1h
    input_series:
      - series: 'up{job="strongroom", instance="a"}'
        values: 1x50
      - series: 'strongroom_service_ready{job="strongroom", instance="a"}'
        values: 0x50
      - series: 'strongroom_token_up{job="strongroom", instance="a", slot="0"}'
        values: 0x50
    promql_expr_test:
      - expr: *firing
        eval_time: 2d
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomAllHostsDown", job="strongroom"}'}
          - {value: 1, labels: '{alertname="StrongroomTokenUnavailable", job="strongroom", instance="a", slot="0"}'}

  - name: a user stays locked on purpose
    interval: 1h
    input_series:
      - series: 'up{job="strongroom", instance="a"}'
        values: 1x90
      - series: 'strongroom_token_locked_users{job="strongroom", instance="a", slot="0", role="user"}'
        values: 0 1x30
    promql_expr_test:
      - expr: *firing
        eval_time: 23h
        exp_samples:
          - {value: 1, labels: '{alertname="StrongroomUserLocked", job="strongroom", slot="0", role="user"}'}
      - expr: *firing
        eval_time: 1d2h
        exp_samples: []
