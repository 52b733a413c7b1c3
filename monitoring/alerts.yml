# Prometheus alert rules. They expect one scrape job per region, with a name that starts with "keycluster", and one
# per HSM cluster, with a name that starts with "keycluster-hsm".
# docs/operate/monitoring.md says how to respond to each alert. The annotation `check` names the check of
# `keycluster doctor` that has the details and the remedy.
groups:
  - name: keycluster
    rules:
      # Requests are failing or slow.
      - alert: KeyclusterRegionDown
        expr: (sum by (job) (keycluster_ready) or sum by (job) (up{job=~"keycluster.*", job!~"keycluster-hsm.*"})) == 0
        for: 30s
        labels: {severity: critical}
        annotations: {check: quorum, summary: "{{ $labels.job }}: no node is ready to serve reads and writes"}
      - alert: KeyclusterCallsFail
        expr: |
          sum by (job) (rate(keycluster_requests_total{code=~"KMSInternalException|KeyUnavailableException|DependencyTimeoutException"}[5m]))
          / sum by (job) (rate(keycluster_requests_total[5m])) > 0.01
        for: 5m
        labels: {severity: critical}
        annotations: {check: nodes, summary: "{{ $labels.job }}: {{ $value | humanizePercentage }} of requests fail with server-side errors"}
      - alert: KeyclusterCommandVoid
        expr: max by (job, command) (keycluster_void_commands{revokes="false"}) > 0
        labels: {severity: warning}
        annotations: {check: state, summary: "{{ $labels.job }}: a bug made {{ $labels.command }} fail {{ $value }} times"}
      - alert: KeyclusterRevocationVoid
        expr: max by (job, command) (keycluster_void_commands{revokes="true"}) > 0
        labels: {severity: critical}
        annotations: {check: state, summary: "{{ $labels.job }}: a bug made {{ $labels.command }} fail, so access that should be revoked may still work"}
      - alert: KeyclusterSlow
        expr: |
          histogram_quantile(0.99, sum by (job, le) (rate(keycluster_request_seconds_bucket{operation=~"Encrypt|Decrypt|GenerateDataKey"}[5m]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations: {check: nodes, summary: "{{ $labels.job }}: p99 latency of Encrypt, Decrypt and GenerateDataKey is {{ $value | humanizeDuration }}"}

      # The next failure may stop the region.
      - alert: KeyclusterNodeDown
        expr: up{job=~"keycluster.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations: {check: nodes, summary: "{{ $labels.instance }} of {{ $labels.job }} can't be scraped"}
      - alert: KeyclusterNodeNotReady
        expr: keycluster_ready == 0
        for: 2m
        labels: {severity: warning}
        annotations: {check: nodes, summary: "{{ $labels.instance }} of {{ $labels.job }} is not ready to serve requests"}
      - alert: KeyclusterPeersUnreached
        expr: keycluster_peers_connected < on (job, instance) sum by (job, instance) (keycluster_members) - 1
        for: 2m
        labels: {severity: warning}
        annotations: {check: nodes, summary: "{{ $labels.instance }} of {{ $labels.job }} is connected to only {{ $value }} other members"}
      - alert: KeyclusterElections
        expr: max by (job) (changes(keycluster_term[15m])) > 3
        labels: {severity: warning}
        annotations: {check: quorum, summary: "{{ $labels.job }}: {{ $value }} elections within 15 minutes"}
      - alert: KeyclusterLeasesLapse
        expr: increase(keycluster_lease_lapses_total[15m]) > 5
        labels: {severity: warning}
        annotations: {check: nodes, summary: "{{ $labels.instance }} of {{ $labels.job }} renewed its lease too late {{ $value | humanize }} times within 15 minutes"}
      - alert: KeyclusterMemberLags
        expr: keycluster_member_lag_entries > 10000
        for: 5m
        labels: {severity: warning}
        annotations: {check: nodes, summary: "{{ $labels.member }} of {{ $labels.job }} is {{ $value }} log entries behind the leader"}

      # The region isn't set up for production.
      - alert: KeyclusterAzCritical
        expr: 2 * max by (job, az) (keycluster_az_voters) >= on (job) group_left sum by (job) (max by (job, az) (keycluster_az_voters)) unless on (job) keycluster_standby_nodes > 0
        for: 1h
        labels: {severity: warning}
        annotations: {check: zones, summary: "{{ $labels.job }} would stop if AZ {{ $labels.az }} were lost"}
      - alert: KeyclusterKeyFileOnDataDisk
        expr: keycluster_key_files_on_data_disk > 0
        for: 1h
        labels: {severity: warning}
        annotations: {check: theft, summary: "{{ $labels.instance }} of {{ $labels.job }} has a seal's key file on its data disk"}
      - alert: KeyclusterCustodyChanged
        expr: min by (job, event) (keycluster_custody_change_age_seconds) < 86400
        labels: {severity: warning}
        annotations: {check: state, summary: "{{ $labels.job }} had a custody change within a day: {{ $labels.event }}"}
      - alert: KeyclusterAuditOnMachine
        expr: keycluster_audit_on_machine == 1
        for: 1h
        labels: {severity: warning}
        annotations: {check: trail, summary: "{{ $labels.instance }} of {{ $labels.job }} keeps the audit trail on its own machine"}

      # A machine needs attention.
      - alert: KeyclusterClockOff
        expr: abs(keycluster_clock_offset_seconds) > 5
        for: 2m
        labels: {severity: warning}
        annotations: {check: clocks, summary: "{{ $labels.instance }} of {{ $labels.job }}: the clock is off by {{ $value }} s"}
      - alert: KeyclusterTimeAhead
        expr: max by (job) (keycluster_cluster_time_ahead_seconds) > 60
        for: 2m
        labels: {severity: critical}
        annotations: {check: clocks, summary: "{{ $labels.job }}: cluster time is {{ $value }} s ahead of the clocks"}
      - alert: KeyclusterTimeJumped
        expr: max by (job) (delta(keycluster_unproven_time_seconds[30m])) > 3600
        for: 1m
        labels: {severity: critical}
        annotations: {check: clocks, summary: "{{ $labels.job }}: most clocks have jumped forward"}
      - alert: KeyclusterDiskFull
        expr: keycluster_disk_free_bytes < 2 * 1024^3
        for: 5m
        labels: {severity: critical}
        annotations: {check: disks, summary: "{{ $labels.instance }} of {{ $labels.job }} has only {{ $value | humanize1024 }}B of free disk space"}
      - alert: KeyclusterCertificateExpires
        expr: keycluster_aws_certificate_remaining_seconds < 7 * 86400
        for: 15m
        labels: {severity: warning}
        annotations: {check: certificates, summary: "{{ $labels.instance }} of {{ $labels.job }}: the AWS API's certificate has {{ $value | humanizeDuration }} left"}
      - alert: KeyclusterSealFails
        expr: keycluster_seals{state="failed"} > 0 or keycluster_hsm_seals{state="failed"} > 0
        for: 5m
        labels: {severity: warning}
        annotations: {check: restart, summary: "{{ $labels.instance }} of {{ $labels.job }}: a seal fails, so the node may not restart"}
      - alert: KeyclusterCannotRestart
        expr: |
          2 * (
            count by (job) (keycluster_members{role="voter"} unless on (job, instance) keycluster_voter == 0)
            - (sum by (job) (keycluster_voter_locked_out) > 0)
          ) <= max by (job) (keycluster_members{role="voter"})
          or sum by (job) (keycluster_hsm_seals{state="failed"} > 0) == sum by (job) (keycluster_hsm_seals)
        for: 5m
        labels: {severity: critical}
        annotations: {check: restart, summary: "{{ $labels.job }} couldn't restart: too few nodes have a working seal. Stop none of them"}
      - alert: KeyclusterWarns
        expr: keycluster_warnings == 1
        for: 15m
        labels: {severity: warning}
        annotations: {check: state, summary: "{{ $labels.instance }} of {{ $labels.job }} has a warning about: {{ $labels.about }}"}
      - alert: KeyclusterPartsRestart
        expr: increase(keycluster_actor_restarts_total[1h]) > 5
        labels: {severity: warning}
        annotations: {check: nodes, summary: "{{ $labels.instance }} of {{ $labels.job }}: components of the node are restarting repeatedly"}

      # The audit trail. Raise the age thresholds if `deliver_seconds` is over 1800, or `digest_seconds` over 7200.
      - alert: KeyclusterAuditStops
        expr: keycluster_audit_spool_failing == 1 or keycluster_audit_spool_remaining_seconds < 4 * 3600
        for: 1m
        labels: {severity: critical}
        annotations: {check: trail, summary: "{{ $labels.instance }} of {{ $labels.job }} refuses calls, or will within four hours, because its audit spool fails or fills up"}
      - alert: KeyclusterAuditSpoolFills
        expr: keycluster_audit_spool_remaining_seconds > 0
        for: 10m
        labels: {severity: warning}
        annotations: {check: trail, summary: "{{ $labels.instance }} of {{ $labels.job }} refuses calls in {{ $value | humanizeDuration }}, unless its audit records are delivered"}
      - alert: KeyclusterAuditUndelivered
        expr: keycluster_audit_undelivered_seconds > 1800 or keycluster_audit_delivery_failing == 1
        for: 10m
        labels: {severity: warning}
        annotations: {check: trail, summary: "{{ $labels.instance }} of {{ $labels.job }} can't deliver its audit records"}
      - alert: KeyclusterAuditUnsigned
        expr: min by (job) (keycluster_audit_signed_seconds) > 3 * 3600
        for: 10m
        labels: {severity: warning}
        annotations: {check: trail, summary: "{{ $labels.job }}: audit files have waited {{ $value | humanizeDuration }} for a digest"}

      # The region couldn't be restored, or only to an old state. Lagging nodes are ignored.
      - alert: KeyclusterNoRecoveryKey
        expr: max by (job) (keycluster_recovery_key) == 0
        for: 1h
        labels: {severity: critical}
        annotations: {check: backups, summary: "{{ $labels.job }} has no recovery key, so it can't be backed up or restored"}
      - alert: KeyclusterNoBackup
        expr: >-
          max by (job) (keycluster_backup_verified) == 0 and max by (job) (keycluster_recovery_key) == 1
          unless max by (job) (keycluster_archive_restorable) == 1
        for: 1h
        labels: {severity: warning}
        annotations: {check: backups, summary: "{{ $labels.job }} has no verified backup for its current recovery key"}
      - alert: KeyclusterBackupOld
        expr: min by (job) (keycluster_backup_age_seconds) > 36 * 3600 unless max by (job) (keycluster_archive_restorable) == 1
        for: 10m
        labels: {severity: warning}
        annotations: {check: backups, summary: "{{ $labels.job }}: the last verified backup is {{ $value | humanizeDuration }} old"}
      # Key material may wait for a nightly backup, but not for an archive. A node without a lease may be out of date.
      - alert: KeyclusterKeysUnprotected
        expr: >-
          max by (job) (keycluster_unprotected_age_seconds unless keycluster_lease == 0) > 36 * 3600
          or (max by (job) (keycluster_unprotected_age_seconds unless keycluster_lease == 0) > 120
          and max by (job) (keycluster_archive_restorable))
        for: 5m
        labels: {severity: critical}
        annotations: {check: backups, summary: "{{ $labels.job }}: key material has been in no backup for {{ $value | humanizeDuration }}"}
      - alert: KeyclusterArchiveLagging
        expr: max by (job) (keycluster_archive_lag_seconds unless keycluster_lease == 0) > 60
        for: 2m
        labels: {severity: warning}
        annotations: {check: backups, summary: "{{ $labels.job }}: the archive is {{ $value | humanizeDuration }} behind"}
      - alert: KeyclusterArchiveFailing
        expr: keycluster_archive_failing == 1
        for: 5m
        labels: {severity: warning}
        annotations: {check: backups, summary: "{{ $labels.instance }} of {{ $labels.job }} can't use the archive"}
      - alert: KeyclusterArchiveNeedsOwnKey
        expr: max by (job) (keycluster_archive_needs_own_key) == 1
        for: 5m
        labels: {severity: critical}
        annotations: {check: backups, summary: "{{ $labels.job }}: the archive is encrypted with the region's own key"}
      - alert: KeyclusterArchiveSnapshotOverdue
        expr: min by (job) (keycluster_archive_snapshot_age_seconds) > 36 * 3600 or max by (job) (keycluster_archive_restorable) == 0
        for: 30m
        labels: {severity: warning}
        annotations: {check: backups, summary: "{{ $labels.job }}: the archive has no snapshot from the last 36 hours"}

      # Identity providers.
      - alert: KeyclusterIssuerFailing
        expr: max by (job) (keycluster_issuers_failing) > 0
        for: 15m
        labels: {severity: warning}
        annotations: {check: access, summary: "{{ $labels.job }} can't fetch the keys of {{ $value }} issuers of identity tokens"}
      - alert: KeyclusterLinkDown
        expr: max by (job, peer) (keycluster_link_connected) == 0
        for: 5m
        labels: {severity: warning}
        annotations: {check: links, summary: "{{ $labels.job }} can't reach the linked region {{ $labels.peer }}"}
      - alert: KeyclusterLinkLagging
        expr: max by (job, peer) (keycluster_link_lag_seconds) > 300
        for: 5m
        labels: {severity: warning}
        annotations: {check: links, summary: "{{ $labels.job }} has waited {{ $value | humanizeDuration }} for the linked region {{ $labels.peer }}"}
      - alert: KeyclusterLinkInactive
        expr: max by (job, peer) (keycluster_link_state{state=~"held|syncing"}) == 1
        for: 15m
        labels: {severity: warning}
        annotations: {check: links, summary: "{{ $labels.job }}: the link to {{ $labels.peer }} is held, or hasn't caught up"}
      - alert: KeyclusterMultiRegionKeyProblem
        expr: max by (job, cause, peer) (keycluster_multi_region_problem_keys) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {check: links, summary: "{{ $labels.job }}: {{ $value }} multi-Region keys have the problem {{ $labels.cause }} {{ $labels.peer }}. `keycluster status` names the keys and the remedy"}

      # Custom key stores.
      - alert: KeyclusterHsmAway
        expr: keycluster_hsm_links{state="away"} > 0
        for: 5m
        labels: {severity: warning}
        annotations: {check: key-stores, summary: "{{ $labels.instance }} of {{ $labels.job }} can't reach {{ $value }} HSMs"}
      - alert: KeyclusterKeyStoreLacksDevice
        expr: keycluster_warnings{about="device"} == 1
        for: 1m
        labels: {severity: critical}
        annotations: {check: key-stores, summary: "{{ $labels.job }}: no HSM of a custom key store can use its device. `keycluster status` names the store"}

  - name: keycluster-hsm
    rules:
      # Requests are failing.
      - alert: KeyclusterHsmClusterDown
        expr: (sum by (job) (keycluster_hsm_ready) or sum by (job) (up{job=~"keycluster-hsm.*"})) == 0
        for: 30s
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.job }}: no HSM node is ready"}
      - alert: KeyclusterHsmNotReady
        expr: keycluster_hsm_ready == 0
        for: 2m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} of {{ $labels.job }} is not ready to serve requests"}
      - alert: KeyclusterHsmTokenFails
        expr: |
          keycluster_hsm_token_failing == 1
          or on (job, instance) sum by (job, instance) (rate(keycluster_hsm_requests_total{outcome="TokenFailed"}[2m])) > 0
        for: 3m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} of {{ $labels.job }}: the token is failing"}
      - alert: KeyclusterHsmDeviceKeyUnavailable
        expr: keycluster_hsm_device_keys_unavailable > 0 unless keycluster_hsm_token_failing == 1
        for: 3m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} of {{ $labels.job }} can't decrypt with {{ $value }} replaced device keys"}
      - alert: KeyclusterHsmLogFails
        expr: keycluster_hsm_log_failing == 1
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} of {{ $labels.job }} can't write its log, so it rejects requests"}

      # Revoked users and keys may still work. A member that is merely down doesn't fire this.
      - alert: KeyclusterHsmPartitioned
        expr: |
          keycluster_hsm_member_reachable == 0
          and on (job, member) label_replace(keycluster_hsm_node_info and on (job, instance) keycluster_hsm_ready == 1, "member", "$1", "node", "(.*)")
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.member }} of {{ $labels.job }} serves, but {{ $labels.instance }} is cut off from it"}

      # The next failure may lose keys.
      - alert: KeyclusterHsmKeysInOneAz
        expr: max by (job) (keycluster_hsm_keys_in_one_az) > 0 or min by (job) (keycluster_hsm_azs) < 2
        for: 10m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.job }} has keys that are stored in fewer than two AZs"}
      - alert: KeyclusterHsmNoSecondAz
        expr: keycluster_hsm_azs_reachable < 2 and keycluster_hsm_azs >= 2
        for: 2m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} of {{ $labels.job }} reaches no other AZ, so it can't create or revoke keys"}
      - alert: KeyclusterHsmMemberUnreachable
        expr: keycluster_hsm_member_reachable == 0
        for: 2m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} of {{ $labels.job }} can't reach {{ $labels.member }}"}
      - alert: KeyclusterHsmMemberBehind
        expr: keycluster_hsm_member_unsynced_seconds > 300 and keycluster_hsm_member_reachable == 1
        for: 2m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} of {{ $labels.job }} hasn't caught up with {{ $labels.member }} for {{ $value | humanizeDuration }}"}

      # A member needs attention.
      - alert: KeyclusterHsmCertificateExpires
        expr: keycluster_hsm_certificate_remaining_seconds < 30 * 86400
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} of {{ $labels.job }}: the {{ $labels.certificate }} certificate has {{ $value | humanizeDuration }} left"}
      - alert: KeyclusterHsmRotationUnfinished
        expr: keycluster_hsm_rotation_unfinished == 1
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} of {{ $labels.job }} doesn't use the masking keys of the last rotation"}
      - alert: KeyclusterHsmKeysWithoutDeviceKey
        expr: max by (job) (keycluster_hsm_keys_without_device_key) > 0
        for: 1h
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.job }} has {{ $value }} keys that still encrypt without the current device key"}
      - alert: KeyclusterHsmDiskFull
        expr: keycluster_hsm_disk_free_bytes < 2 * 1024^3
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} of {{ $labels.job }} has only {{ $value | humanize1024 }}B of free disk space"}
      - alert: KeyclusterHsmLogCutEarly
        expr: keycluster_hsm_log_cut_early == 1
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} of {{ $labels.job }} has deleted a part of its log for lack of disk space"}
      - alert: KeyclusterHsmKeysScarce
        expr: keycluster_hsm_keys_scarce > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} of {{ $labels.job }} has used over half of its encryption budget for {{ $value }} keys"}

      # The cluster couldn't be restored, or only to an old state.
      - alert: KeyclusterHsmKeysWithoutBackup
        # A busy cluster always has keys that await the next automatic backup.
        expr: max by (job) (keycluster_hsm_keys_without_backup unless keycluster_hsm_automatic_backup_failing == 0) > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.job }} has {{ $value }} keys that aren't known to be in a backup"}
      - alert: KeyclusterHsmBackupFails
        expr: keycluster_hsm_automatic_backup_failing == 1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} of {{ $labels.job }} can't store its automatic backups"}
      - alert: KeyclusterHsmNoBackup
        expr: max by (job) (keycluster_hsm_recovery_key) == 1 unless max by (job) (keycluster_hsm_backup_age_seconds)
        for: 1h
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.job }} has a recovery key but no backup"}
      - alert: KeyclusterHsmBackupOld
        expr: min by (job) (keycluster_hsm_backup_age_seconds) > 36 * 3600
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.job }}: the last backup is {{ $value | humanizeDuration }} old"}
