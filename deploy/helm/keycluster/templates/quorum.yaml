{{- if ne (toString .Values.protectQuorum) "false" }}
{{- $name := include "keycluster.name" . }}
{{- $policy := printf "%s.%s" $name .Release.Namespace }}
{{- $api := "admissionregistration.k8s.io/v1" }}
{{- $version := .Capabilities.KubeVersion.Version }}

{{- /* Without a cluster, as in `helm template`, Helm knows no kinds and assumes a version of Kubernetes. */}}
{{- $knowsCluster := .Capabilities.APIVersions.Has "apps/v1/StatefulSet" }}
{{- $hasPolicies := or (semverCompare ">=1.30.0-0" $version) (.Capabilities.APIVersions.Has (printf "%s/ValidatingAdmissionPolicy" $api)) }}
{{- if not (or $hasPolicies $knowsCluster) }}
  {{- fail (printf "the admission policy needs Kubernetes 1.30 or later, but Helm is rendering for %s: give the cluster's version with --kube-version, or set protectQuorum=false" $version) }}
{{- end }}

{{- /* `lookup` finds nothing without a cluster, as in `helm template`. */}}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
{{- $labels := .spec.selector.matchLabels | default dict }}
{{- if and (eq (get $labels "app.kubernetes.io/name") "keycluster") (eq (get $labels "app.kubernetes.io/instance") $.Release.Name) }}
  {{- if ne .metadata.name $name }}
    {{- fail (printf "the release's nodes are called %s: under the name %s they would get empty volumes" .metadata.name $name) }}
  {{- end }}
  {{- range untilStep (int $.Values.replicas) (int .spec.replicas) 1 }}
    {{- $pod := printf "%s-%d" $name . }}
    {{- range dig "status" "conditions" list (lookup "v1" "Pod" $.Release.Namespace $pod) }}
      {{- if and (eq .type "Ready") (eq .status "True") }}
        {{- fail (printf "%s is still a member: remove its node with `keycluster node remove` before lowering replicas" $pod) }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- /* Helm updates the StatefulSet first, so a policy that this upgrade creates comes too late. */}}
  {{- $isProtected := and $hasPolicies (lookup $api "ValidatingAdmissionPolicyBinding" "" $policy) }}
  {{- $ready := int (dig "status" "readyReplicas" 0 .) }}
  {{- if and (not $isProtected) (gt $ready 0) (lt $ready (min (int .spec.replicas) (int $.Values.replicas))) }}
    {{- fail (printf "only %d of %v nodes are ready, and restarting another could stop the region: repair them first, or set protectQuorum=false" $ready .spec.replicas) }}
  {{- end }}
{{- end }}
{{- end }}

{{- if $hasPolicies }}
# With the policy Parallel, the StatefulSet controller deletes a healthy pod although one with a lower ordinal is down,
# and it ignores the disruption budget. It retries a deletion that this policy refuses.
#
# Once the last policy with a StatefulSet as its parameter is deleted or unbound, kube-apiserver gives any later one
# stale parameters, until it restarts. So both objects are kept, and the StatefulSet's annotation turns them off.
apiVersion: {{ $api }}
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $policy }}
  labels: {{- include "keycluster.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  # A fault of the policy must not make pods undeletable.
  failurePolicy: Ignore
  paramKind: {apiVersion: apps/v1, kind: StatefulSet}
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ quote .Release.Namespace }}}
    objectSelector:
      matchLabels: {{- include "keycluster.nodes" . | nindent 8 }}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [pods]}
  variables:
    - name: isProtected
      expression: >-
        params.metadata.?annotations[?'keycluster/protect-quorum'].orValue('') == 'true'
        && !has(oldObject.metadata.deletionTimestamp) && !has(params.metadata.deletionTimestamp) && params.spec.replicas > 0
        && oldObject.status.?conditions.orValue([]).exists(one, one.type == 'Ready' && one.status == 'True')
    - name: isStatusCurrent
      expression: params.status.?observedGeneration.orValue(0) == params.metadata.generation
    - name: isUpdated
      expression: oldObject.metadata.labels['controller-revision-hash'] == params.status.?updateRevision.orValue('')
    - name: areAllAvailable
      expression: params.status.?availableReplicas.orValue(0) >= params.spec.replicas && params.status.replicas == params.spec.replicas
  validations:
    - expression: "!variables.isProtected || int(oldObject.metadata.name.split('-')[size(oldObject.metadata.name.split('-')) - 1]) < params.spec.replicas"
      message: the pod's node is still a member of its region, so run `keycluster node remove` first
    - expression: "!variables.isProtected || (variables.isStatusCurrent && (variables.isUpdated || variables.areAllAvailable))"
      message: the update waits until all other nodes of the region are available
---
apiVersion: {{ $api }}
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $policy }}
  labels: {{- include "keycluster.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  policyName: {{ $policy }}
  validationActions: [Deny]
  paramRef: {name: {{ $name }}, namespace: {{ quote .Release.Namespace }}, parameterNotFoundAction: Allow}
{{- else }}
# WARNING: the admission policy is omitted, because Kubernetes {{ $version }} has no ValidatingAdmissionPolicy.
{{- end }}
{{- end }}
