{{- $name := include "keycluster.name" . }}
{{- $pods := list }}
{{- range until (int .Values.replicas) }}{{ $pods = append $pods (printf "%s-%d" $name .) }}{{ end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-config
  labels: {{- include "keycluster.labels" . | nindent 4 }}
data:
  {{- range .Values.hold }}
  hold.{{ . }}: ""
  {{- end }}
  node.toml: | {{- include "keycluster.nodeConfig" . | nindent 4 }}
  settings.json: |
    {
      "pods": {{ toJson $pods }},
      "may_found": {{ toJson .Values.foundRegion }},
      "account": {{ toJson .Values.account }},
      "zone_label": {{ toJson .Values.zoneLabel }},
      "operator_secret": "{{ $name }}-operator",
      "backup_secret": "{{ $name }}-backup",
      "ca_config_map": "{{ $name }}-ca",
      "template": "/run/keycluster-config/node.toml",
      {{- if .Values.seal.keySecret }}
      "seal_key": "/run/keycluster-seal/seal.key",
      {{- end }}
      "volume": "/var/lib/keycluster",
      "runtime": "/run/keycluster"
    }
