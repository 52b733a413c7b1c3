# A static pod that runs the KMS plugin beside kube-apiserver (docs/integrations/kubernetes-kms.md).
# Set the image, and copy this file to /etc/kubernetes/manifests/ on each control plane machine.
apiVersion: v1
kind: Pod
metadata:
  name: keycluster-kms
  namespace: kube-system
spec:
  # The plugin starts before the cluster's network and DNS.
  hostNetwork: true
  priorityClassName: system-node-critical
  securityContext:
    runAsNonRoot: true
    runAsUser: 780
    runAsGroup: 780
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: plugin
      image: registry.example.net/keycluster:0.9.0
      args:
        - kubernetes
        - run-plugin
        - --endpoints=/etc/keycluster-kms/plugin.json
        - --key=alias/kubernetes
        - --socket=/var/lib/keycluster-kms/kms.sock
        - --probe-port=7910
      # Restarting doesn't help against an unreachable region, so only readiness depends on the key.
      livenessProbe:
        httpGet: {host: 127.0.0.1, port: 7910, path: /health}
        initialDelaySeconds: 10
        timeoutSeconds: 5
        failureThreshold: 6
      readinessProbe:
        httpGet: {host: 127.0.0.1, port: 7910, path: /ready}
        timeoutSeconds: 5
      resources:
        requests: {cpu: 50m, memory: 128Mi}
        limits: {memory: 512Mi}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: credentials, mountPath: /etc/keycluster-kms, readOnly: true}
        - {name: socket, mountPath: /var/lib/keycluster-kms}
  volumes:
    - name: credentials
      hostPath: {path: /etc/keycluster-kms, type: Directory}
    - name: socket
      hostPath: {path: /var/lib/keycluster-kms, type: Directory}
