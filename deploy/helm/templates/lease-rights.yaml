{{- /* IACE has one Lease, which is named after what it governs, as in controller/balancers/kubernetes/lease.py. */}}
{{- if not (include "iace.healsProgram" .) }}
{{- $namespace := include "iace.governedNamespace" . }}
{{- $optedIn := print "services:iace.dev/govern=yes" (ternary " of all namespaces" "" (empty $namespace)) }}
{{- $selector := include "iace.actuatorSetting" (list . "selector") | default $optedIn }}
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ .Release.Name }}-lease
  namespace: {{ $namespace | default .Release.Namespace | quote }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [iace-{{ sha256sum $selector | trunc 12 }}]
    verbs: [patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ .Release.Name }}-lease
  namespace: {{ $namespace | default .Release.Namespace | quote }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ .Release.Name }}-lease
subjects:
  - kind: ServiceAccount
    name: {{ .Release.Name }}
    namespace: {{ .Release.Namespace }}
{{- end }}
