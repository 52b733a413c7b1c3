{{- $name := include "keycluster.name" . }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "keycluster.labels" . | nindent 4 }}
  annotations:
    keycluster/protect-quorum: {{ ne (toString .Values.protectQuorum) "false" | quote }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ .Values.replicas }}
  # No node is ready without a majority, so pods can't wait for their predecessors. quorum.yaml guards updates.
  podManagementPolicy: Parallel
  # A rolling update waits this long after each pod, so that cached DNS records with its old address expire.
  minReadySeconds: 30
  selector:
    matchLabels: {{- include "keycluster.nodes" . | nindent 6 }}
  template:
    metadata:
      labels: {{- toYaml (merge (include "keycluster.nodes" . | fromYaml) .Values.podLabels) | nindent 8 }}
      annotations:
        checksum/config: {{ include "keycluster.nodeConfig" . | sha256sum | quote }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      {{- include "keycluster.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}
      terminationGracePeriodSeconds: {{ add 90 .Values.service.drainSeconds }}
      topologySpreadConstraints:
        - topologyKey: {{ quote .Values.zoneLabel }}
          maxSkew: 1
          minDomains: 3
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {{- include "keycluster.nodes" . | nindent 14 }}
      {{- if .Values.affinity }}
      affinity: {{ toJson .Values.affinity }}
      {{- else }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "keycluster.nodes" . | nindent 20 }}
      {{- end }}
      initContainers:
        - name: init
          args: [kubernetes, init-pod, --settings, /run/keycluster-config/settings.json, --pod, $(POD), --host, $(HOST)]
          {{- $env := list
            (dict "name" "POD" "valueFrom" (dict "fieldRef" (dict "fieldPath" "metadata.name")))
            (dict "name" "HOST" "valueFrom" (dict "fieldRef" (dict "fieldPath" "spec.nodeName"))) }}
          {{- $mounts := dict "config" "/run/keycluster-config" "api" "/var/run/secrets/kubernetes.io/serviceaccount" }}
          {{- if .Values.seal.keySecret }}{{ $_ := set $mounts "seal" "/run/keycluster-seal" }}{{ end }}
          {{- include "keycluster.nodeContainer" (dict "root" . "env" $env "mounts" $mounts) | nindent 10 }}
        # Applies a changed list of seals to the node's data.
        - name: seals
          args: [seal, change, --config, /run/keycluster/node.toml, --sync]
          {{- include "keycluster.nodeContainer" (dict "root" .) | nindent 10 }}
      containers:
        - name: node
          args: [node, run, --config, /run/keycluster/node.toml]
          {{- $env = list (dict "name" "KEYCLUSTER_ENDPOINTS" "value" "/run/keycluster-operator/endpoints.json") }}
          {{- $mounts = dict "operator" "/run/keycluster-operator" }}
          {{- include "keycluster.nodeContainer" (dict "root" . "env" $env "mounts" $mounts) | nindent 10 }}
          ports:
            - {name: peer, containerPort: 7801}
            - {name: native, containerPort: 7802}
            - {name: aws, containerPort: 7803}
            - {name: metrics, containerPort: 7900}
          # The port opens once the node is unsealed and has verified its store.
          startupProbe:
            httpGet: {path: /health, port: metrics, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /health, port: metrics, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /ready, port: metrics, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
      volumes:
        - name: runtime
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
        - name: tmp
          emptyDir: {}
        - name: config
          configMap: {name: {{ $name }}-config}
        # For commands that operators run with `kubectl exec`. The node itself doesn't need it.
        - name: operator
          secret: {secretName: {{ $name }}-operator, defaultMode: 0440, optional: true}
        # Only the first init container gets the service account's token.
        - name: api
          projected:
            sources:
              - serviceAccountToken: {path: token, expirationSeconds: 3600}
              - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
              - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
        {{- with .Values.seal.keySecret }}
        - name: seal
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
        {{- with .Values.service.tlsSecret }}
        - name: tls
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {{- include "keycluster.claim" .Values.storage | nindent 8 }}
