# `kubectl apply -k deploy/kubernetes` runs the controller beside the pods that it governs: docs/balancers/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: shop # of the governed pods, as in iace.toml
resources:
  - role.yaml
  - policy.yaml # remove this line before Kubernetes 1.30, which has no such policies
  - controller.yaml
  - release.yaml
  # - service-monitor.yaml # with the Prometheus Operator
configurations: [names.yaml]
configMapGenerator:
  - name: iace # a change of iace.toml starts the controller anew
    files: [iace.toml]
images:
  - name: iace
    newName: iace # the registry to which you have pushed what the Dockerfile builds
    newTag: 4.1.0
