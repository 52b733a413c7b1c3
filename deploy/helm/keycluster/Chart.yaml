apiVersion: v2
name: keycluster
description: A Keycluster region, a self-hosted key management service with AWS KMS's API
type: application
version: 0.9.0
appVersion: 0.9.0
kubeVersion: ">=1.29.0-0"
