{{- /* The pods fill these objects. They have no data here, so upgrades leave it alone, and no release record has it. */}}
{{- range $suffix, $kind := dict "operator" "Secret" "backup" "Secret" "ca" "ConfigMap" }}
---
apiVersion: v1
kind: {{ $kind }}
metadata:
  name: {{ include "keycluster.name" $ }}-{{ $suffix }}
  labels: {{- include "keycluster.labels" $ | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
{{- end }}
