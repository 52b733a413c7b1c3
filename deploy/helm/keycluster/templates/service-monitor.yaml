{{- if .Values.serviceMonitor.enabled }}
{{- $name := include "keycluster.name" . }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{- toYaml (merge (include "keycluster.labels" . | fromYaml) .Values.serviceMonitor.labels) | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "keycluster.nodes" . | nindent 6 }}
  endpoints:
    - port: metrics
      scheme: https
      interval: {{ .Values.serviceMonitor.interval }}
      tlsConfig:
        ca:
          configMap: {name: {{ $name }}-ca, key: ca.pem}
        # Prometheus connects to each pod's IP address, and every node's certificate has this name.
        serverName: {{ $name }}.{{ .Release.Namespace }}.svc
      relabelings:
        # The alert rules expect one job per region, with a name that starts with "keycluster".
        - {action: replace, targetLabel: job, replacement: keycluster-{{ .Values.region }}}
        # Unlike its address, a pod's name survives a restart.
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
