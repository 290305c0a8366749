apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Release.Name }}
{{- if not (include "iace.healsProgram" .) }}
{{- $namespace := include "iace.governedNamespace" . }}
{{- $kind := ternary "Role" "ClusterRole" (ne $namespace "") }}
{{- $replaces := eq (include "iace.actuatorSetting" (list . "isolate")) "replace" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata:
  name: {{ .Release.Name }}
  {{- with $namespace }}
  namespace: {{ . }}
  {{- end }}
rules:
  - apiGroups: [""]
    resources: [pods]
    {{- if and $replaces (.Capabilities.APIVersions.Has "security.openshift.io/v1") }}
    verbs: [list, patch, delete] # OpenShift asks for `delete` where the owner of a pod is changed
    {{- else }}
    verbs: [list, patch]
    {{- end }}
  - apiGroups: [""]
    resources: [services]
    verbs: [list]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [list] # to see other controllers
  - apiGroups: [""]
    resources: [events{{ if eq (include "iace.evict" .) "true" }}, pods/eviction{{ end }}]
    verbs: [create]
  - apiGroups: [apps]
    resources: [deployments, replicasets, statefulsets, daemonsets]
    verbs: [list]
  - apiGroups: [policy]
    resources: [poddisruptionbudgets]
    verbs: [list]
  # What may bind requests to a pod. IACE holds back if the cluster has such a kind, and it cannot read it.
  - {apiGroups: [networking.k8s.io], resources: [ingresses], verbs: [list]}
  - {apiGroups: [gateway.networking.k8s.io], resources: [httproutes, grpcroutes], verbs: [list]}
  - {apiGroups: [networking.istio.io], resources: [destinationrules, virtualservices], verbs: [list]}
  - {apiGroups: [gateway.envoyproxy.io], resources: [backendtrafficpolicies], verbs: [list]}
  - {apiGroups: [gateway.kgateway.dev], resources: [backendconfigpolicies], verbs: [list]}
  - {apiGroups: [gateway.nginx.org], resources: [upstreamsettingspolicies], verbs: [list]}
  - {apiGroups: [traefik.io], resources: [middlewares], verbs: [list]}
  - {apiGroups: [projectcontour.io], resources: [httpproxies], verbs: [list]}
  - {apiGroups: [apisix.apache.org], resources: [apisixupstreams], verbs: [list]}
  - {apiGroups: [k8s.nginx.org], resources: [virtualservers], verbs: [list]}
  - {apiGroups: [getambassador.io], resources: [mappings], verbs: [list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata:
  name: {{ .Release.Name }}
  {{- with $namespace }}
  namespace: {{ . }}
  {{- end }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: {{ $kind }}
  name: {{ .Release.Name }}
subjects:
  - kind: ServiceAccount
    name: {{ .Release.Name }}
    namespace: {{ .Release.Namespace }}
{{- end }}
