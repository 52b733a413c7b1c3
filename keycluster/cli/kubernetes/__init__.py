"""The KMS plugin for Kubernetes, and the init container of the Helm chart."""
