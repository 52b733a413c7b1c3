{{- $name := include "keycluster.name" . }}
# The AWS API of the nodes that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "keycluster.labels" . | nindent 4 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  {{- $policy := .Values.service.externalTrafficPolicy }}
  {{- if not (or (eq .Values.service.type "ClusterIP") .Values.service.proxies) }}
  {{- /* With Cluster, every client has a machine's address, which a policy for the internal network lets in. */}}
  {{- if eq (toString $policy) "Cluster" }}{{ fail "service.externalTrafficPolicy=Cluster hides clients' addresses from policies: remove it, or set service.proxies" }}{{ end }}
  {{- $policy = "Local" }}
  {{- end }}
  {{- with $policy }}
  externalTrafficPolicy: {{ toJson . }}
  {{- end }}
  {{- range $field, $value := pick .Values.service "loadBalancerClass" "loadBalancerSourceRanges" }}
  {{- if $value }}
  {{ $field }}: {{ toJson $value }}
  {{- end }}
  {{- end }}
  selector: {{- include "keycluster.nodes" . | nindent 4 }}
  ports:
    - {name: https, port: {{ .Values.service.port }}, targetPort: aws}
---
# A DNS name for each pod. Nodes must find each other before any of them is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-nodes
  labels: {{- include "keycluster.labels" . | nindent 4 }}
    app.kubernetes.io/component: node
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "keycluster.nodes" . | nindent 4 }}
  ports:
    - {name: peer, port: 7801, targetPort: peer}
    - {name: native, port: 7802, targetPort: native}
    - {name: aws, port: 7803, targetPort: aws}
    - {name: metrics, port: 7900, targetPort: metrics}
