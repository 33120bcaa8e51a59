apiVersion: v2
name: pyconsul
description: pyconsul servers and client agents, with ACLs, TLS and gossip encryption
type: application
version: 0.14.0
appVersion: 0.14.0
kubeVersion: ">=1.26.0-0"
