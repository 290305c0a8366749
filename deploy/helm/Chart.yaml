apiVersion: v2
name: iace
description: Takes slow and failing pods out of their Services while their health checks stay green
type: application
version: 4.1.0
appVersion: 4.1.0
kubeVersion: ">=1.26.0-0"
