{{- if .Values.backup.enabled }}
{{- $name := include "keycluster.name" . }}
{{- $backup := .Values.backup }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup
  labels: {{- include "keycluster.labels" . | nindent 4 }}
spec:
  schedule: {{ quote $backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A job that hangs would block all later ones.
      activeDeadlineSeconds: 21600
      template:
        metadata:
          labels: {{- include "keycluster.instance" . | nindent 12 }}
            app.kubernetes.io/component: backup
        spec:
          {{- include "keycluster.pod" . | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "keycluster.container" . | nindent 14 }}
              args:
                - backup
                - create
                - --endpoints=/run/keycluster-backup/endpoints.json
                - {{ printf "--to=%s" ($backup.bucket | default "/var/lib/keycluster-backup") | quote }}
                - --keep={{ int $backup.keep }}
              resources: {{ toJson $backup.resources }}
              env:
                - {name: TMPDIR, value: /var/tmp}
              {{- with $backup.bucketSecret }}
              envFrom:
                - secretRef: {name: {{ quote . }}}
              {{- end }}
              volumeMounts:
                - {name: credentials, mountPath: /run/keycluster-backup, readOnly: true}
                - {name: tmp, mountPath: /var/tmp}
                {{- if not $backup.bucket }}
                - {name: backups, mountPath: /var/lib/keycluster-backup}
                {{- end }}
          volumes:
            - name: credentials
              secret: {secretName: {{ $name }}-backup, defaultMode: 0440}
            - name: tmp
              emptyDir: {}
            {{- if not $backup.bucket }}
            - name: backups
              persistentVolumeClaim: {claimName: {{ $name }}-backups}
            {{- end }}
{{- if not $backup.bucket }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}-backups
  labels: {{- include "keycluster.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
spec: {{- include "keycluster.claim" $backup.storage | nindent 2 }}
{{- $classes := lookup "storage.k8s.io/v1" "StorageClass" "" "" }}
{{- $mayWait := not $classes }}
{{- range $classes.items }}{{ $mayWait = or $mayWait (eq .volumeBindingMode "WaitForFirstConsumer") }}{{ end }}
{{- $claim := lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "%s-backups" $name) }}
{{- if and $mayWait (ne (dig "status" "phase" "" $claim) "Bound") }}
{{- $settings := printf "%s%s" (include "keycluster.pod" .) (include "keycluster.container" .) }}
---
# Most storage classes bind a volume only for a pod, and `helm install --wait` waits until it is bound.
apiVersion: batch/v1
kind: Job
metadata:
  # A Job's pod can't be changed.
  name: {{ $name }}-bind-{{ printf "%s%s" $settings (toJson $backup.resources) | sha256sum | trunc 8 }}
  labels: {{- include "keycluster.labels" . | nindent 4 }}
spec:
  template:
    spec:
      {{- include "keycluster.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: bind
          {{- include "keycluster.container" . | nindent 10 }}
          args: [--version]
          resources: {{ toJson $backup.resources }}
          volumeMounts:
            - {name: backups, mountPath: /var/lib/keycluster-backup}
      volumes:
        - name: backups
          persistentVolumeClaim: {claimName: {{ $name }}-backups}
{{- end }}
{{- end }}
{{- end }}
