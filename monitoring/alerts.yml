# Prometheus alert rules. They expect one scrape job per region, with a name that starts with "keycluster", and one
# per HSM cluster, with a name that starts with "keycluster-hsm".
# The annotation `response` says what to do, and `manual` names the page with the steps. `check` names the check of
# `keycluster doctor` that has the details. `make api` copies all annotations into docs/reference/checks.md.
groups:
  - name: keycluster
    rules:
      # Requests are failing or slow.
      - alert: KeyclusterRegionDown
        expr: (sum by (job) (keycluster_ready) or sum by (job) (up{job=~"keycluster.*", job!~"keycluster-hsm.*"})) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          check: quorum
          summary: "{{ $labels.job }}: no node is ready to serve reads and writes"
          response: "Start a majority of the voters, or repair the network between them. If they are permanently lost, recover from one node"
          manual: docs/incidents/outages.md#majority-lost
      - alert: KeyclusterCallsFail
        expr: |
          sum by (job) (rate(keycluster_requests_total{code=~"KMSInternalException|KeyUnavailableException|DependencyTimeoutException"}[5m]))
          / sum by (job) (rate(keycluster_requests_total[5m])) > 0.01
        for: 5m
        labels: {severity: critical}
        annotations:
          check: nodes
          summary: "{{ $labels.job }}: {{ $value | humanizePercentage }} of requests fail with server-side errors"
          response: "`keycluster_requests_total` identifies the node, and its log gives the cause"
      - alert: KeyclusterCommandVoid
        expr: max by (job, command) (keycluster_void_commands{revokes="false"}) > 0
        labels: {severity: warning}
        annotations:
          check: state
          summary: "{{ $labels.job }}: a bug made {{ $labels.command }} fail {{ $value }} times"
          response: "Report the log's `command failed` line as a bug"
      - alert: KeyclusterRevocationVoid
        expr: max by (job, command) (keycluster_void_commands{revokes="true"}) > 0
        labels: {severity: critical}
        annotations:
          check: state
          summary: "{{ $labels.job }}: a bug made {{ $labels.command }} fail, so access that should be revoked may still work"
          response: "Find the failed call in the audit trail, revoke the access another way, and report the bug"
      - alert: KeyclusterSlow
        expr: |
          histogram_quantile(0.99, sum by (job, le) (rate(keycluster_request_seconds_bucket{operation=~"Encrypt|Decrypt|GenerateDataKey"}[5m]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          check: nodes
          summary: "{{ $labels.job }}: p99 latency of Encrypt, Decrypt and GenerateDataKey is {{ $value | humanizeDuration }}"
          response: "Check the CPU and the disks, because each response waits for a sync"
          manual: docs/incidents/outages.md#slow-disk

      # The next failure may stop the region.
      - alert: KeyclusterNodeDown
        expr: up{job=~"keycluster.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          check: nodes
          summary: "{{ $labels.instance }} of {{ $labels.job }} can't be scraped"
          response: "Start the node or HSM node. If its machine is lost, replace it before another one fails"
          manual: docs/operate/maintenance.md#replace-a-machine
      - alert: KeyclusterNodeNotReady
        expr: keycluster_ready == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          check: nodes
          summary: "{{ $labels.instance }} of {{ $labels.job }} is not ready to serve requests"
          response: "`/ready` and the node's log give the reason"
          manual: docs/incidents/outages.md
      - alert: KeyclusterPeersUnreached
        expr: keycluster_peers_connected < on (job, instance) sum by (job, instance) (keycluster_members) - 1
        for: 2m
        labels: {severity: warning}
        annotations:
          check: nodes
          summary: "{{ $labels.instance }} of {{ $labels.job }} is connected to only {{ $value }} other nodes"
          response: "Check the network and firewalls between the nodes' peer ports"
      - alert: KeyclusterElections
        expr: max by (job) (changes(keycluster_term[15m])) > 3
        labels: {severity: warning}
        annotations:
          check: quorum
          summary: "{{ $labels.job }}: {{ $value }} elections within 15 minutes"
          response: "A node, its disk or the network stalls. Check for overloaded or paused machines"
      - alert: KeyclusterLeasesLapse
        expr: increase(keycluster_lease_lapses_total[15m]) > 5
        labels: {severity: warning}
        annotations:
          check: nodes
          summary: "{{ $labels.instance }} of {{ $labels.job }} renewed its lease too late {{ $value | humanize }} times within 15 minutes"
          response: "A node, its disk or the network stalls. Check for overloaded or paused machines"
      - alert: KeyclusterMemberLags
        expr: keycluster_member_lag_entries > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          check: nodes
          summary: "{{ $labels.member }} of {{ $labels.job }} is {{ $value }} log entries behind the leader"
          response: "That node's disk or network is too slow for the region's write rate"

      # The region isn't set up for production.
      - alert: KeyclusterAzCritical
        expr: 2 * max by (job, az) (keycluster_az_voters) >= on (job) group_left sum by (job) (max by (job, az) (keycluster_az_voters)) unless on (job) keycluster_standby_nodes > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          check: zones
          summary: "{{ $labels.job }} would stop if AZ {{ $labels.az }} were lost"
          response: "Join voters in other AZs, until each has fewer than half of them"
          manual: docs/operate/maintenance.md#let-a-machine-join
      - alert: KeyclusterKeyFileOnDataDisk
        expr: keycluster_key_files_on_data_disk > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          check: theft
          summary: "{{ $labels.instance }} of {{ $labels.job }} has a seal's key file on its data disk"
          response: "Replace the seal, and erase the key file"
          manual: docs/operate/seals.md#add-and-remove-seals
      - alert: KeyclusterCustodyChanged
        expr: min by (job, event) (keycluster_custody_change_age_seconds) < 86400
        labels: {severity: warning}
        annotations:
          check: state
          summary: "{{ $labels.job }} had a custody change within a day: {{ $labels.event }}"
          response: "Check that the change was intended. The alert ends after a day"
          manual: docs/operate/custody.md#review-custody-changes
      - alert: KeyclusterAuditOnMachine
        expr: keycluster_audit_on_machine == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          check: trail
          summary: "{{ $labels.instance }} of {{ $labels.job }} keeps the audit trail on its own machine"
          response: "Deliver the trail to a bucket"
          manual: docs/audit/trail.md#deliver-to-a-bucket

      # A machine needs attention.
      - alert: KeyclusterClockOff
        expr: abs(keycluster_clock_offset_seconds) > 5
        for: 2m
        labels: {severity: warning}
        annotations:
          check: clocks
          summary: "{{ $labels.instance }} of {{ $labels.job }}: the clock is off by {{ $value }} s"
          response: "Check NTP on every machine"
          manual: docs/incidents/outages.md#clock-off
      - alert: KeyclusterTimeAhead
        expr: max by (job) (keycluster_cluster_time_ahead_seconds) > 60
        for: 2m
        labels: {severity: critical}
        annotations:
          check: clocks
          summary: "{{ $labels.job }}: the region's time is {{ $value }} s ahead of the clocks"
          response: "Check NTP on every machine"
          manual: docs/incidents/outages.md#clock-off
      - alert: KeyclusterTimeJumped
        expr: max by (job) (delta(keycluster_unproven_time_seconds[30m])) > 3600
        for: 1m
        labels: {severity: critical}
        annotations:
          check: clocks
          summary: "{{ $labels.job }}: most clocks have jumped forward"
          response: "Check NTP on every machine"
          manual: docs/incidents/outages.md#clock-off
      - alert: KeyclusterDiskFull
        expr: keycluster_disk_free_bytes < 2 * 1024^3
        for: 5m
        labels: {severity: critical}
        annotations:
          check: disks
          summary: "{{ $labels.instance }} of {{ $labels.job }} has only {{ $value | humanize1024 }}B of free disk space"
          response: "Free some disk space"
          manual: docs/incidents/outages.md#disk-full
      - alert: KeyclusterCertificateExpires
        expr: keycluster_aws_certificate_remaining_seconds < 7 * 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          check: certificates
          summary: "{{ $labels.instance }} of {{ $labels.job }}: the AWS API's certificate has {{ $value | humanizeDuration }} left"
          response: "Renew your certificate. For certificates that last only days, lower this rule's threshold of a week"
          manual: docs/operate/load-balancing.md#your-own-certificate
      - alert: KeyclusterSealFails
        expr: keycluster_seals{state="failed"} > 0 or keycluster_hsm_seals{state="failed"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          check: restart
          summary: "{{ $labels.instance }} of {{ $labels.job }}: a seal fails, so the node may not restart"
          response: "Keep the nodes running, and repair or replace the seals"
          manual: docs/operate/seals.md#when-a-seal-is-lost
      - alert: KeyclusterCannotRestart
        expr: |
          2 * (
            count by (job) (keycluster_members{role="voter"} unless on (job, instance) keycluster_voter == 0)
            - (sum by (job) (keycluster_voter_locked_out) > 0)
          ) <= max by (job) (keycluster_members{role="voter"})
          or sum by (job) (keycluster_hsm_seals{state="failed"} > 0) == sum by (job) (keycluster_hsm_seals)
        for: 5m
        labels: {severity: critical}
        annotations:
          check: restart
          summary: "{{ $labels.job }} couldn't restart: too few nodes have a working seal. Stop none of them"
          response: "Keep the nodes running, and repair or replace the seals"
          manual: docs/operate/seals.md#when-a-seal-is-lost
      - alert: KeyclusterWarns
        expr: keycluster_warnings == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          check: state
          summary: "{{ $labels.instance }} of {{ $labels.job }} has a warning about: {{ $labels.about }}"
          response: "`keycluster status` shows the warning, which may belong to any check"
      - alert: KeyclusterPartsRestart
        expr: increase(keycluster_actor_restarts_total[1h]) > 5
        labels: {severity: warning}
        annotations:
          check: nodes
          summary: "{{ $labels.instance }} of {{ $labels.job }}: components of the node are restarting repeatedly"
          response: "The node's log names the component and the error"

      # The audit trail. Raise the age thresholds if `deliver_seconds` is over 1800, or `digest_seconds` over 7200.
      - alert: KeyclusterAuditStops
        expr: keycluster_audit_spool_failing == 1 or keycluster_audit_spool_remaining_seconds < 4 * 3600
        for: 1m
        labels: {severity: critical}
        annotations:
          check: trail
          summary: "{{ $labels.instance }} of {{ $labels.job }} refuses calls, or will within four hours, because its audit spool fails or fills up"
          response: "Repair the audit store before the spools are full"
          manual: docs/incidents/outages.md#bucket-unreachable
      - alert: KeyclusterAuditSpoolFills
        expr: keycluster_audit_spool_remaining_seconds > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          check: trail
          summary: "{{ $labels.instance }} of {{ $labels.job }} refuses calls in {{ $value | humanizeDuration }}, unless its audit records are delivered"
          response: "Repair the audit store before the spools are full"
          manual: docs/incidents/outages.md#bucket-unreachable
      - alert: KeyclusterAuditUndelivered
        expr: keycluster_audit_undelivered_seconds > 1800 or keycluster_audit_delivery_failing == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          check: trail
          summary: "{{ $labels.instance }} of {{ $labels.job }} can't deliver its audit records"
          response: "Repair the audit store before the spools are full"
          manual: docs/incidents/outages.md#bucket-unreachable
      - alert: KeyclusterAuditUnsigned
        expr: min by (job) (keycluster_audit_signed_seconds) > 3 * 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          check: trail
          summary: "{{ $labels.job }}: audit files have waited {{ $value | humanizeDuration }} for a digest"
          response: "The leader's log says why it can't sign"

      # The region couldn't be restored, or only to an old state. Lagging nodes are ignored.
      - alert: KeyclusterNoRecoveryKey
        expr: max by (job) (keycluster_recovery_key) == 0
        for: 1h
        labels: {severity: critical}
        annotations:
          check: backups
          summary: "{{ $labels.job }} has no recovery key, so it can't be backed up or restored"
          response: "Create a recovery key, and then back up"
          manual: docs/operate/backups.md#create-or-replace-it
      - alert: KeyclusterNoBackup
        expr: >-
          max by (job) (keycluster_backup_verified) == 0 and max by (job) (keycluster_recovery_key) == 1
          unless max by (job) (keycluster_archive_restorable) == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          check: backups
          summary: "{{ $labels.job }} has no verified backup for its current recovery key"
          response: "Back up, unless the archive gets a snapshot. `journalctl --unit keycluster-backup` says why the nightly job failed"
          manual: docs/operate/backups.md#back-up
      - alert: KeyclusterBackupOld
        expr: min by (job) (keycluster_backup_age_seconds) > 36 * 3600 unless max by (job) (keycluster_archive_restorable) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          check: backups
          summary: "{{ $labels.job }}: the last verified backup is {{ $value | humanizeDuration }} old"
          response: "Back up, unless the archive gets a snapshot. `journalctl --unit keycluster-backup` says why the nightly job failed"
          manual: docs/operate/backups.md#back-up
      # Key material may wait for a nightly backup, but not for an archive. A node without a lease may be out of date.
      - alert: KeyclusterKeysUnprotected
        expr: >-
          max by (job) (keycluster_unprotected_age_seconds unless keycluster_lease == 0) > 36 * 3600
          or (max by (job) (keycluster_unprotected_age_seconds unless keycluster_lease == 0) > 120
          and max by (job) (keycluster_archive_restorable))
        for: 5m
        labels: {severity: critical}
        annotations:
          check: backups
          summary: "{{ $labels.job }}: key material has been in no backup for {{ $value | humanizeDuration }}"
          response: "Back up, or repair the archive. The limit is 36 hours, or 2 minutes with an archive"
          manual: docs/operate/backups.md
      - alert: KeyclusterArchiveLagging
        expr: max by (job) (keycluster_archive_lag_seconds unless keycluster_lease == 0) > 60
        for: 2m
        labels: {severity: warning}
        annotations:
          check: backups
          summary: "{{ $labels.job }}: the archive is {{ $value | humanizeDuration }} behind"
          response: "`keycluster status` shows the store's error. New keys and rotations wait meanwhile"
          manual: docs/incidents/outages.md#bucket-unreachable
      - alert: KeyclusterArchiveFailing
        expr: keycluster_archive_failing == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          check: backups
          summary: "{{ $labels.instance }} of {{ $labels.job }} can't use the archive"
          response: "`keycluster status` shows the store's error. New keys and rotations wait meanwhile"
          manual: docs/incidents/outages.md#bucket-unreachable
      - alert: KeyclusterArchiveNeedsOwnKey
        expr: max by (job) (keycluster_archive_needs_own_key) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          check: backups
          summary: "{{ $labels.job }}: the archive is encrypted with the region's own key"
          response: "Back up elsewhere, and make the store independent of the region"
          manual: docs/operate/backups.md#keep-the-store-independent
      - alert: KeyclusterArchiveSnapshotOverdue
        expr: min by (job) (keycluster_archive_snapshot_age_seconds) > 36 * 3600 or max by (job) (keycluster_archive_restorable) == 0
        for: 30m
        labels: {severity: warning}
        annotations:
          check: backups
          summary: "{{ $labels.job }}: the archive has no snapshot from the last 36 hours"
          response: "`keycluster status` shows the store's error. New keys and rotations wait meanwhile"
          manual: docs/incidents/outages.md#bucket-unreachable

      # Identity providers.
      - alert: KeyclusterIssuerFailing
        expr: max by (job) (keycluster_issuers_failing) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          check: access
          summary: "{{ $labels.job }} can't fetch the keys of {{ $value }} issuers of identity tokens"
          response: "`keycluster iam issuer list` shows the reason. The stored keys still work, but their rotation would be missed"
      - alert: KeyclusterLinkDown
        expr: max by (job, peer) (keycluster_link_connected) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          check: links
          summary: "{{ $labels.job }} can't reach the linked region {{ $labels.peer }}"
          response: "`keycluster region link list` shows the reason. Keys still work in both regions, but replication and rotation wait"
          manual: docs/incidents/troubleshooting.md#link-errors
      - alert: KeyclusterLinkLagging
        expr: max by (job, peer) (keycluster_link_lag_seconds) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          check: links
          summary: "{{ $labels.job }} has waited {{ $value | humanizeDuration }} for the linked region {{ $labels.peer }}"
          response: "`keycluster region link list` shows the error, and accounts that only one side lists"
      - alert: KeyclusterLinkInactive
        expr: max by (job, peer) (keycluster_link_state{state=~"held|syncing"}) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          check: links
          summary: "{{ $labels.job }}: the link to {{ $labels.peer }} is held, or hasn't caught up"
          response: "Confirm the link if it is held. If it is syncing, `keycluster region link list` shows why"
          manual: docs/keys/multi-region.md#links-after-a-restore
      - alert: KeyclusterMultiRegionKeyProblem
        expr: max by (job, cause, peer) (keycluster_multi_region_problem_keys) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          check: links
          summary: "{{ $labels.job }}: {{ $value }} multi-Region keys have the problem {{ $labels.cause }} {{ $labels.peer }}. `keycluster status` names the keys and the remedy"
          response: "Follow the advice of `keycluster status`"
          manual: docs/keys/multi-region.md#when-regions-disagree

      # Custom key stores.
      - alert: KeyclusterHsmAway
        expr: keycluster_hsm_links{state="away"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          check: key-stores
          summary: "{{ $labels.instance }} of {{ $labels.job }} can't reach {{ $value }} HSMs"
          response: "Check the HSM nodes and the network to them"
      - alert: KeyclusterKeyStoreLacksDevice
        expr: keycluster_warnings{about="device"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          check: key-stores
          summary: "{{ $labels.job }}: no HSM of a custom key store can use its device. `keycluster status` names the store"
          response: "Have the HSM cluster's officer run `keycluster hsm status`, and repair the device"
          manual: docs/hsm/hardware.md#if-a-device-fails

  - name: keycluster-hsm
    rules:
      # Requests are failing.
      - alert: KeyclusterHsmClusterDown
        expr: (sum by (job) (keycluster_hsm_ready) or sum by (job) (up{job=~"keycluster-hsm.*"})) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}: no HSM node is ready"
          response: "Start the members. A restarted member waits for one other, so remove members that are permanently lost"
      - alert: KeyclusterHsmNotReady
        expr: keycluster_hsm_ready == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} is not ready to serve requests"
          response: "`/ready` gives the reason"
      - alert: KeyclusterHsmTokenFails
        expr: |
          keycluster_hsm_token_failing == 1
          or on (job, instance) sum by (job, instance) (rate(keycluster_hsm_requests_total{outcome="TokenFailed"}[2m])) > 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }}: the token is failing"
          response: "The node's log has the module's error. Check the device and the connection to it. `keycluster hsm status` names a missing device key"
      - alert: KeyclusterHsmDeviceKeyUnavailable
        expr: keycluster_hsm_device_keys_unavailable > 0 unless keycluster_hsm_token_failing == 1
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} can't decrypt with {{ $value }} replaced device keys"
          response: "Restore the key that `keycluster hsm status` names from the vendor's backup, or retire it"
          manual: docs/hsm/hardware.md#replace-the-device-key
      - alert: KeyclusterHsmLogFails
        expr: keycluster_hsm_log_failing == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} can't write its log, so it rejects requests"
          response: "Repair the disk or free some space. The member resumes by itself"

      # Revoked users and keys may still work. A member that is merely down doesn't fire this.
      - alert: KeyclusterHsmPartitioned
        expr: |
          keycluster_hsm_member_reachable == 0
          and on (job, member) label_replace(keycluster_hsm_node_info and on (job, instance) keycluster_hsm_ready == 1, "member", "$1", "node", "(.*)")
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.member }} of {{ $labels.job }} serves, but {{ $labels.instance }} is cut off from it"
          response: "Revoked users and keys may still work at one member. Repair the network between the link ports, or stop the member that is cut off"

      # The next failure may lose keys.
      - alert: KeyclusterHsmKeysInOneAz
        expr: max by (job) (keycluster_hsm_keys_in_one_az) > 0 or min by (job) (keycluster_hsm_azs) < 2
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has keys that are stored in fewer than two AZs"
          response: "Losing one AZ would lose keys. Start or add a member in another AZ"
      - alert: KeyclusterHsmNoSecondAz
        expr: keycluster_hsm_azs_reachable < 2 and keycluster_hsm_azs >= 2
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} reaches no other AZ, so it can't create or revoke keys"
          response: "Start the other member, or check the network between the link ports"
      - alert: KeyclusterHsmMemberUnreachable
        expr: keycluster_hsm_member_reachable == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} can't reach {{ $labels.member }}"
          response: "Start the other member, or check the network between the link ports"
      - alert: KeyclusterHsmMemberBehind
        expr: keycluster_hsm_member_unsynced_seconds > 300 and keycluster_hsm_member_reachable == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} hasn't caught up with {{ $labels.member }} for {{ $value | humanizeDuration }}"
          response: "The member can't store what the other has. Usually its PKCS #11 token is full or failing"

      # A member needs attention.
      - alert: KeyclusterHsmCertificateExpires
        expr: keycluster_hsm_certificate_remaining_seconds < 30 * 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }}: the {{ $labels.certificate }} certificate has {{ $value | humanizeDuration }} left"
          response: "Renew the member's certificate, or replace and revoke the client's"
          manual: docs/hsm/cluster.md
      - alert: KeyclusterHsmRotationUnfinished
        expr: keycluster_hsm_rotation_unfinished == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} doesn't use the masking keys of the last rotation"
          response: "Resume the rotation"
          manual: docs/hsm/compromise.md
      - alert: KeyclusterHsmKeysWithoutDeviceKey
        expr: max by (job) (keycluster_hsm_keys_without_device_key) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has {{ $value }} keys that still encrypt without the current device key"
          response: "Start all members, and run `keycluster hsm backup create`"
      - alert: KeyclusterHsmDiskFull
        expr: keycluster_hsm_disk_free_bytes < 2 * 1024^3
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has only {{ $value | humanize1024 }}B of free disk space"
          response: "Repair the disk or free some space. The member resumes by itself"
      - alert: KeyclusterHsmLogCutEarly
        expr: keycluster_hsm_log_cut_early == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has deleted a part of its log for lack of disk space"
          response: "Enlarge the disk, or accept a shorter log with `log_days` or `log_bytes`"
      - alert: KeyclusterHsmKeysScarce
        expr: keycluster_hsm_keys_scarce > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has used over half of its encryption budget for {{ $value }} keys"
          response: "A key is approaching its limit of 2³² encryptions. Move its callers to a new key"

      # The cluster couldn't be restored, or only to an old state.
      - alert: KeyclusterHsmKeysWithoutBackup
        # A busy cluster always has keys that await the next automatic backup.
        expr: max by (job) (keycluster_hsm_keys_without_backup unless keycluster_hsm_automatic_backup_failing == 0) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has {{ $value }} keys that aren't known to be in a backup"
          response: "The cluster's loss would lose keys. Create a recovery key if there is none, and turn on automatic backups"
          manual: docs/hsm/backups.md#automatic-backups
      - alert: KeyclusterHsmBackupFails
        expr: keycluster_hsm_automatic_backup_failing == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} can't store its automatic backups"
          response: "`keycluster hsm backup status` shows the member's error. Repair the store, or the member's access to it"
      - alert: KeyclusterHsmNoBackup
        expr: max by (job) (keycluster_hsm_recovery_key) == 1 unless max by (job) (keycluster_hsm_backup_age_seconds)
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has a recovery key but no backup"
          response: "Run `keycluster hsm backup create`"
      - alert: KeyclusterHsmBackupOld
        expr: min by (job) (keycluster_hsm_backup_age_seconds) > 36 * 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: the last backup is {{ $value | humanizeDuration }} old"
          response: "Run `keycluster hsm backup create`. If you back up less often, raise this rule's threshold of 36 hours"
