# Prometheus alert rules for Strongroom. See docs/guide/audit.md.
#
# Give each cluster or standalone host a job of its own, with "strongroom" in its name. Rules about replicated data
# aggregate over the job, so that one cause raises one alert rather than one for each host.
#
# A missed scrape restarts the wait of `for`. Rules that wait an hour or more bridge such gaps with last_over_time.
groups:
  - name: strongroom-hosts
    rules:
      - alert: StrongroomNotScraped
        expr: absent(up{job=~".*strongroom.*"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Prometheus has no Strongroom target, so no host is monitored.
          action: Add the hosts to a scrape job with "strongroom" in its name.

      - alert: StrongroomHostDown
        expr: up{job=~".*strongroom.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer scrapes."
          action: Start its service, or read the service's log to learn why it stopped.

      # The second half covers services that have left service discovery, and jobs in which only an agent still answers.
      # A host that waits for its token is no service, and has no availability.
      - alert: StrongroomAllHostsDown
        expr: >-
          max by (job) (up{job=~".*strongroom.*"}) == 0
          or (
            group by (job) (last_over_time(strongroom_service_ready[1d]))
            unless group by (job) (
              strongroom_service_ready
              unless on (job, instance) (strongroom_token_up == 0 unless on (job, instance) strongroom_service_availability)
            )
          )
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No service of {{ $labels.job }} answers scrapes."
          action: Start the service on any host, because one is enough for programs to use their keys.

      - alert: StrongroomTokenUnavailable
        expr: strongroom_token_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot open the token in slot {{ $labels.slot }}, or waits for one."
          action: Read in the host's log what it waits for, or run `strongroom doctor`, and put back the token's files or its seal key.

      - alert: StrongroomTokenDamaged
        expr: strongroom_token_damaged == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The token in slot {{ $labels.slot }} of {{ $labels.instance }} is damaged: {{ $labels.part }}."
          action: Run `strongroom verify` on the host, and follow its advice.

      # A repair at the start precedes the first scrape, so the counter may never be seen at 0.
      - alert: StrongroomRecordRepaired
        expr: >-
          strongroom_cluster_repaired_records_total > 0
          unless strongroom_cluster_repaired_records_total == strongroom_cluster_repaired_records_total offset 1d
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.instance }} has replaced a damaged record by the cluster's copy."
          action: Check the host's disk and memory, and who can write to the token's file.

      # Without the label `reason`, whose changes would restart the wait.
      - alert: StrongroomHostStale
        expr: count by (job, instance) (strongroom_service_stale{reason!="damaged"} == 1 or strongroom_cluster_fresh == 0)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is out of sync, so it does not learn of revocations."
          action: Run `strongroom cluster status --check` on the host, and remove the cause that it names.

      - alert: StrongroomHostRefusing
        expr: strongroom_service_availability{state="refusing"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses remote clients, because it has been stale for longer than max_staleness."
          action: Run `strongroom host status` on the host, and remove the cause that it names.

      - alert: StrongroomHostLeftDraining
        expr: last_over_time(strongroom_service_availability{state="draining"}[5m]) == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has been sending its clients away for an hour."
          action: Finish the maintenance and restart the service, or run `strongroom host drain --undo`.

  - name: strongroom-cluster
    rules:
      - alert: StrongroomQuorumLost
        expr: max by (job) (strongroom_cluster_connected) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No host of {{ $labels.job }} reaches a quorum of etcd. Keys still work, but changes fail."
          action: Start the hosts that are down, and follow the advice of `strongroom cluster status`.

      # The worst view among the fresh hosts counts. Fewer than three voters never tolerate a failure.
      - alert: StrongroomNoFailureTolerated
        expr: >-
          min by (job) (
            strongroom_cluster_tolerated_failures >= 0 unless on (job, instance) strongroom_cluster_fresh == 0
          ) == 0
          and max by (job) (strongroom_cluster_etcd_voters) >= 3
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} loses its quorum if one more voter fails."
          action: Restart no other host, and repair the voter or the link that `strongroom cluster status` shows as down.

      - alert: StrongroomMemberCloned
        expr: max by (job) (strongroom_cluster_cloned_members) > 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "Two machines are running as one member of {{ $labels.job }}."
          action: Run `strongroom cluster status` for both addresses. Stop one copy, or remove the member if you do not know both.

      # Hosts of release 0.3.0, which have no member_info, also report a difference while changes are in flight.
      - alert: StrongroomMembersDiffer
        expr: >-
          count by (job, peer) (
            strongroom_cluster_peer_digest_differs == 1 and on (job, instance) strongroom_cluster_member_info
          )
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.peer }} holds different records than {{ $value }} of the other members."
          action: Run `strongroom cluster verify`, then `strongroom cluster resync` on the host that differs from all others.

      # `max`, so that a partitioned host, which hears from nobody, does not implicate the others.
      - alert: StrongroomMemberOutOfSync
        expr: max by (job, peer) (strongroom_cluster_peer_in_step) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "No other member of {{ $labels.job }} sees {{ $labels.peer }} in sync."
          action: Look up its state in `strongroom cluster status`, and remove it from the cluster if it is gone for good.

      - alert: StrongroomClocksDiffer
        expr: abs(strongroom_cluster_peer_clock_offset_seconds) > 30
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.peer }} differs from that of {{ $labels.instance }}, so keys and logins may end at the wrong time."
          action: Run `strongroom cluster status --check` on a host, and synchronise the clock that it names, for example by NTP.

      - alert: StrongroomValuesRejected
        expr: increase(strongroom_cluster_refused_values_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has rejected values in etcd within the last hour."
          action: List them with `strongroom cluster verify`, and find out who else can write to etcd.

      - alert: StrongroomEtcdNearlyFull
        expr: max by (job) (strongroom_cluster_etcd_warnings) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The etcd of {{ $labels.job }} will run out of space."
          action: Read the warning in `strongroom cluster status`, and free disk space, or compact an external etcd.

      - alert: StrongroomMixedVersions
        expr: count by (job) (count by (job, version) (last_over_time(strongroom_cluster_member_info[2h]))) > 1
        for: 1d
        labels: {severity: info}
        annotations:
          summary: "The members of {{ $labels.job }} have run different versions for a day."
          action: Finish the rolling upgrade on the hosts for which `strongroom cluster status` shows an older version.

  - name: strongroom-token
    rules:
      # A rise rather than any locked user, because an officer may lock an account for good.
      - alert: StrongroomUserLocked
        expr: >-
          max by (job, slot, role) (strongroom_token_locked_users)
          > min by (job, slot, role) (min_over_time(strongroom_token_locked_users[1d]))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "An account with the role {{ $labels.role }} was locked in slot {{ $labels.slot }} of {{ $labels.job }}."
          action: Find the cause with `strongroom user list` and the audit log, then run `strongroom user unlock NAME`.

      - alert: StrongroomAllOfficersLocked
        expr: >-
          max by (job, slot) (
            (strongroom_token_locked_users{role="officer"} > 0) >= strongroom_token_users{role="officer"}
          )
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Every officer in slot {{ $labels.slot }} of {{ $labels.job }} is locked."
          action: Run `strongroom emergency unlock --user OFFICER` on a host.

      - alert: StrongroomEmergencyCommand
        expr: >-
          max by (job, slot) (strongroom_token_emergency_commands)
          > min by (job, slot) (min_over_time(strongroom_token_emergency_commands[1d]))
        labels: {severity: critical}
        annotations:
          summary: "An officer has bypassed approval in slot {{ $labels.slot }} of {{ $labels.job }}."
          action: Check that this was agreed, with `strongroom audit list --event emergency` on every host.

      # A backup of any host counts. It is due after two intervals of the schedule, or after a week without a schedule.
      - alert: StrongroomBackupOverdue
        expr: >-
          time() - max by (job, slot) (strongroom_token_last_backup_timestamp_seconds > 0)
          > (
            2 * min by (job, slot) (strongroom_token_backup_interval_seconds)
            or 7 * 86400 * group by (job, slot) (strongroom_token_last_backup_timestamp_seconds)
          )
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The last backup of slot {{ $labels.slot }} of {{ $labels.job }} is {{ $value | humanizeDuration }} old."
          action: Run `strongroom backup create`, and check the timer and the log of strongroom-backup.

      - alert: StrongroomNoBackup
        expr: max by (job, slot) (last_over_time(strongroom_token_last_backup_timestamp_seconds[2h])) == 0
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "No responding host of {{ $labels.job }} has made a backup of slot {{ $labels.slot }}."
          action: Run `strongroom backup create` now, and `strongroom backup schedule` for the future.

      - alert: StrongroomExpiresSoon
        expr: min by (job, slot, kind) (strongroom_token_next_expiry_timestamp_seconds) - time() < 14 * 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A {{ $labels.kind }} in slot {{ $labels.slot }} of {{ $labels.job }} has expired, or will within 14 days."
          action: Find it with `strongroom expiring --within 14d`, and renew, rotate or delete it.

      - alert: StrongroomEtcdCertificateExpiresSoon
        expr: strongroom_cluster_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.file }} file with which {{ $labels.instance }} reaches etcd has expired, or will within 14 days."
          action: Replace the file that this option of [slot.cluster] names, and restart the agent.

      - alert: StrongroomRotationUnfinished
        expr: max by (job, slot) (last_over_time(strongroom_token_pending_rotations[2h])) > 0
        for: 7d
        labels: {severity: info}
        annotations:
          summary: "Key rotations in slot {{ $labels.slot }} of {{ $labels.job }} have been pending for a week."
          action: Find them with `strongroom doctor`, and import the new certificate or run `strongroom key rotate KEY --finish`.

  - name: strongroom-calls
    rules:
      - alert: StrongroomManyFailedLogins
        expr: sum by (job) (increase(strongroom_service_failed_logins_total[10m])) > 20
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "More than 20 logins at {{ $labels.job }} have failed within ten minutes."
          action: Find the caller in the audit log, and correct its password or run `strongroom client revoke CLIENT`.

      # Only the codes that mean a fault of the host. Programs cause the others, often on purpose.
      - alert: StrongroomCallsFailing
        expr: >-
          sum by (job, instance, code) (rate(
            strongroom_service_errors_total{code=~"CKR_(DEVICE_ERROR|DEVICE_MEMORY|DEVICE_REMOVED|GENERAL_ERROR|HOST_MEMORY)"}[2m]
          )) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Calls at {{ $labels.instance }} keep failing with {{ $labels.code }}."
          action: Read the service's log, and run `strongroom doctor` on the host to check its disk and its token.

      - alert: StrongroomConnectionsRefused
        expr: sum by (job, instance) (rate(strongroom_service_refused_connections_total[2m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps refusing connections."
          action: Read the reason in the service's log, and allow the account or raise `connections` in [service].

      - alert: StrongroomSlowCalls
        expr: >-
          histogram_quantile(0.9, sum by (job, instance, operation, le) (
            rate(strongroom_service_call_duration_seconds_bucket{operation=~"sign|decrypt"}[5m])
          )) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A tenth of the {{ $labels.operation }} calls at {{ $labels.instance }} take over 250 ms."
          action: Find the busy program with `strongroom host status`, and add processors or hosts if the load is legitimate.

      - alert: StrongroomKmsRequestsFailing
        expr: sum by (job, instance) (rate(strongroom_kms_requests_total{error="InternalException"}[2m])) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Requests from AWS KMS keep failing at {{ $labels.instance }}."
          action: Read the reasons in the log of strongroom-kms, and run `strongroom doctor` on the host.
