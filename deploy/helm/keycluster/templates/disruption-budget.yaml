apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "keycluster.name" . }}
  labels: {{- include "keycluster.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "keycluster.nodes" . | nindent 6 }}
