{{/* The prefix of all names. A node's id is this, an ordinal and a suffix; a CronJob's name has at most 52 characters. */}}
{{- define "keycluster.name" -}}
{{- $suffix := .Values.nameOverride | default "keycluster" -}}
{{- $name := ternary .Release.Name (printf "%s-%s" .Release.Name $suffix) (contains $suffix .Release.Name) -}}
{{- $name = .Values.fullnameOverride | default $name -}}
{{- if gt (len $name) 45 }}{{ fail (printf "the name %s is longer than 45 characters: use a shorter release name" $name) }}{{ end -}}
{{- $name -}}
{{- end }}

{{/* The DNS domain of the pods. */}}
{{- define "keycluster.domain" -}}
{{ include "keycluster.name" . }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "keycluster.instance" -}}
app.kubernetes.io/name: keycluster
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "keycluster.labels" -}}
{{ include "keycluster.instance" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* Selects the nodes' pods, but not those of backups. */}}
{{- define "keycluster.nodes" -}}
{{ include "keycluster.instance" . }}
app.kubernetes.io/component: node
{{- end }}

{{/* The pod settings that all pods share. The defaults meet the restricted Pod Security Standard. */}}
{{- define "keycluster.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
{{- $context := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- $isOpenShift := ternary .Values.openshift (.Capabilities.APIVersions.Has "security.openshift.io/v1") (kindIs "bool" .Values.openshift) }}
{{- if not $isOpenShift }}{{ $context = merge $context (dict "runAsUser" 780 "runAsGroup" 780 "fsGroup" 780) }}{{ end }}
{{- range $field, $value := .Values.podSecurityContext }}{{ $_ := set $context $field $value }}{{ end }}
securityContext: {{ toJson $context }}
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end }}

{{- define "keycluster.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
{{- $context := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) }}
{{- range $field, $value := .Values.containerSecurityContext }}{{ $_ := set $context $field $value }}{{ end }}
securityContext: {{ toJson $context }}
{{- end }}

{{/* A container that opens the node's data. Takes the chart's root, and its own env and mounts. */}}
{{- define "keycluster.nodeContainer" -}}
{{- $values := .root.Values -}}
{{ include "keycluster.container" .root }}
resources: {{ toJson $values.resources }}
env:
  - {name: TMPDIR, value: /var/tmp}
  {{- range concat (.env | default list) $values.extraEnv }}
  - {{ toJson . }}
  {{- end }}
{{- $secrets := $values.extraEnvFrom }}
{{- with $values.bucketSecret }}{{ $secrets = append $secrets (dict "secretRef" (dict "name" .)) }}{{ end }}
envFrom: {{ toJson $secrets }}
volumeMounts:
  - {name: data, mountPath: /var/lib/keycluster}
  - {name: runtime, mountPath: /run/keycluster}
  - {name: tmp, mountPath: /var/tmp}
  {{- range $name, $path := .mounts }}
  - {name: {{ $name }}, mountPath: {{ $path }}, readOnly: true}
  {{- end }}
  {{- if $values.service.tlsSecret }}
  - {name: tls, mountPath: /run/keycluster-tls, readOnly: true}
  {{- end }}
  {{- range $values.extraVolumeMounts }}
  - {{ toJson . }}
  {{- end }}
{{- end }}

{{- define "keycluster.claim" -}}
accessModes: [ReadWriteOnce]
resources:
  requests: {storage: {{ .size }}}
{{- with .className }}
storageClassName: {{ quote . }}
{{- end }}
{{- end }}

{{/* The lines of a TOML table. toToml would write Helm's numbers as floats. */}}
{{- define "keycluster.table" -}}
{{- range $name, $value := . }}
{{- if kindIs "map" $value }}
{{- range $inner, $text := $value }}
{{ $name }}.{{ toJson $inner }} = {{ toJson $text }}
{{- end }}
{{- else }}
{{ $name }} = {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* Adds the bucket to `tables`, a copy of the value `config`. Takes that and the chart's values. */}}
{{- define "keycluster.addBucket" -}}
{{- $values := .values -}}
{{- $tables := .tables -}}
{{- if and $values.bucket $values.noBucket }}{{ fail "noBucket contradicts bucket" }}{{ end -}}
{{- if $values.bucket -}}
{{- if not (or $values.bucketSecret $values.extraEnvFrom $values.extraEnv) }}{{ fail "the bucket needs credentials: set bucketSecret" }}{{ end -}}
{{- range $table, $folder := dict "audit" "trail" "archive" "archive" -}}
{{- $default := dict "objects" (printf "%s/%s" (trimSuffix "/" $values.bucket) $folder) -}}
{{- $_ := set $tables $table (merge (get $tables $table | default dict) $default) -}}
{{- end -}}
{{- if and (hasPrefix "s3://" $tables.audit.objects) (or $tables.audit.keep_days $tables.audit.keep_bytes) -}}
{{- fail "config.audit.keep_days and keep_bytes don't apply to a bucket: remove them, and use a lifecycle rule" -}}
{{- end -}}
{{- else if not (or $values.noBucket (and (dig "audit" "objects" "" $tables) (dig "archive" "objects" "" $tables))) -}}
{{- fail "set bucket to s3://BUCKET, for the audit trail and the archive, or set noBucket=true to keep everything on the pods' volumes" -}}
{{- end -}}
{{- end }}

{{/* `keycluster kubernetes init-pod` fills in ${NODE}, ${AZ} and ${POD}. */}}
{{- define "keycluster.nodeConfig" -}}
{{- if not (or .Values.seal.keySecret .Values.seal.others) }}{{ fail "a seal is required: set seal.keySecret or seal.others" }}{{ end -}}
{{- $name := include "keycluster.name" . -}}
{{- $tables := deepCopy .Values.config -}}
{{- include "keycluster.addBucket" (dict "values" .Values "tables" $tables) -}}
{{- $service := printf "%s.%s" $name .Release.Namespace -}}
{{- $names := list $name $service (printf "%s.svc" $service) (printf "%s.svc.%s" $service .Values.clusterDomain) -}}
{{- $host := printf "${POD}.%s" (include "keycluster.domain" .) -}}
region = {{ toJson .Values.region }}
node = "${NODE}"
az = "${AZ}"
data = "/var/lib/keycluster/data"
{{- with .Values.holdVersion }}
hold_version = {{ int . }}
{{- end }}
{{- range .Values.seal.others }}

[[seal]]
{{- include "keycluster.table" . }}
{{- end }}
{{- if .Values.seal.keySecret }}

[[seal]]
kind = "key-file"
path = "/run/keycluster/seal.key"
{{- end }}

[peer]
listen = "0.0.0.0:7801"
advertised = "{{ $host }}:7801"

[native]
listen = "0.0.0.0:7802"
advertised = "{{ $host }}:7802"

[aws]
listen = "0.0.0.0:7803"
advertised = "{{ $host }}:7803"
tls = true
names = {{ concat $names .Values.service.names | toJson }}
drain_seconds = {{ toJson .Values.service.drainSeconds }}
{{- with .Values.service.proxies }}
proxies = {{ toJson . }}
{{- end }}
{{- if .Values.service.tlsSecret }}
certificate = "/run/keycluster-tls/tls.crt"
private_key = "/run/keycluster-tls/tls.key"
{{- end }}

[metrics]
listen = "0.0.0.0:7900"
tls = true
{{- range $table, $settings := $tables }}

[{{ $table }}]
{{- include "keycluster.table" $settings }}
{{- end }}
{{- end }}
