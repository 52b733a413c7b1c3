"""The KMS plugin for kube-apiserver (`kms_plugin`), and the set-up of the Helm chart's pods (`pod_setup`)."""
