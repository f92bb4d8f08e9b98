apiVersion: v2
name: cored
description: A cluster of cored, a key-value store that speaks the etcd v3 API
type: application
version: 0.9.0
appVersion: 0.9.0
kubeVersion: ">=1.25.0-0"
keywords: [etcd, database, key-value]
