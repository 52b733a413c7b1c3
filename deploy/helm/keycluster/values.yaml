# docs/operate/kubernetes.md explains how to install and operate the chart.

# The region's name, as in ARNs. Required, and fixed once the region is founded.
region: ""
# The account whose root user owns the first access key. Quote it.
account: "123456789012"
# The number of nodes, all of them voters: 3, 5 or 7.
replicas: 3
# Whether pods with empty volumes found a new region. With false, they wait for you to restore a backup.
foundRegion: true
# Pods that wait in their init container at their next start, for commands that need a stopped node.
hold: []
# Whether updates wait while a node is down, and pods are scaled away only after their nodes have left the region.
# On Kubernetes 1.30 or later this needs the permission to create a ValidatingAdmissionPolicy.
protectQuorum: true
# These replace "keycluster" in the objects' names, or their whole prefix. Both are fixed once the region is founded.
nameOverride: ""
fullnameOverride: ""

image:
  # Required. Build the image from deploy/Containerfile, and push it to your registry.
  repository: ""
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The node label whose value becomes a node's AZ. Pods are spread evenly over at least three of its values.
# In a cluster without zones, use kubernetes.io/hostname.
zoneLabel: topology.kubernetes.io/zone
clusterDomain: cluster.local

# s3://BUCKET[/PREFIX], for the audit trail and the archive, in trail/ and archive/ below it. Required, unless noBucket
# is set, or `config` has `objects` for both. Those take precedence.
bucket: ""
# An existing Secret with the bucket's AWS_* environment variables.
bucketSecret: ""
# Runs without a bucket. Each pod then keeps its part of the audit trail on its volume, bills through the API are
# incomplete, and losing all volumes loses the keys that were created since the last backup.
noBucket: false

# At least one seal is required. Any one of them opens a node's data.
seal:
  # An existing Secret whose entry seal.key has 32 random bytes.
  keySecret: ""
  # Seals of other kinds, each with the settings of a [[seal]] table. Mount their files with extraVolumes.
  others: []

storage:
  size: 10Gi
  # Defaults to the cluster's default class. Its volumeBindingMode should be WaitForFirstConsumer.
  className: ""

# The Service in front of the AWS API.
service:
  type: ClusterIP
  port: 443
  annotations: {}
  # For NodePort and LoadBalancer. Without proxies it is Local, which keeps the clients' addresses for aws:SourceIp.
  externalTrafficPolicy: ""
  loadBalancerClass: ""
  loadBalancerSourceRanges: []
  # The addresses or networks of load balancers that send the PROXY protocol (docs/operate/load-balancing.md).
  proxies: []
  # More host names or IP addresses for the certificates from the region's CA. The Service's own names are included.
  names: []
  # An existing Secret of type kubernetes.io/tls, to serve the AWS API with your own certificate.
  tlsSecret: ""
  # The time for which a stopping node keeps serving, while the Service's proxies learn that it is terminating.
  drainSeconds: 5

# The region version to stay in, so that `helm rollback` remains possible (docs/operate/upgrade.md). 0 holds none.
holdVersion: 0

# Settings of the tables [audit], [serve] and [timing], and optionally [archive] (docs/reference/configuration.md).
config:
  audit: {}
  serve:
    # The default depends on the machine's cores, and may not fit the memory limit below.
    processes: 2
  timing: {}

resources:
  requests: {cpu: 500m, memory: 1Gi}
  # A CPU limit would throttle heartbeats, and so cause elections.
  limits: {memory: 1Gi}

# true leaves the user and group ids to OpenShift. false sets them to 780. auto detects OpenShift's API.
openshift: auto
# Fields that replace those of the default securityContext, which meets the restricted Pod Security Standard.
podSecurityContext: {}
containerSecurityContext: {}
# For the nodes. It replaces the default, which prefers separate machines. They are spread over zones regardless.
affinity: {}
podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
serviceAccountAnnotations: {}
# For the node and its init containers: for example the files of a seal.
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []

backup:
  enabled: true
  schedule: "0 3 * * *"
  keep: 14
  # s3://BUCKET[/PREFIX]. Without it, backups go to a volume, which may be lost together with the cluster.
  bucket: ""
  # An existing Secret with the bucket's AWS_* environment variables.
  bucketSecret: ""
  storage:
    size: 10Gi
    className: ""
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 512Mi}

# The web console (docs/integrations/console.md).
console:
  enabled: false
  # Required: the address that browsers use, as in https://console.example.net.
  url: ""
  # Required: an existing Secret of type kubernetes.io/tls for that address.
  tlsSecret: ""
  # Single sign-on: the provider's issuer URL, the console's client id, and the ARNs of the roles to offer.
  oidc: {issuer: "", clientId: "", roles: []}
  # An existing Secret with environment variables, such as KEYCLUSTER_OIDC_CLIENT_SECRET.
  envSecret: ""
  service:
    type: ClusterIP
    annotations: {}
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 1Gi}

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 30s
  labels: {}
