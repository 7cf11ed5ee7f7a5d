apiVersion: v2
name: etch
description: A key-value store compatible with etcd, whose members repair themselves
type: application
version: 0.9.0
appVersion: 0.9.0
kubeVersion: ">=1.25.0-0"
keywords: [etcd, key-value, raft]
annotations:
  licenses: Apache-2.0
