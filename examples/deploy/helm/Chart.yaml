apiVersion: v2
name: raftlet
description: A Raftlet cluster, optionally with an etcd for each tenant
type: application
version: 0.5.0
appVersion: "0.5.0"
kubeVersion: ">=1.31.0-0"
