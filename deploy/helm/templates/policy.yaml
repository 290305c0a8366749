{{- if and .Values.policy (not (include "iace.healsProgram" .)) (semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version) }}
{{- $label := include "iace.servingLabel" . }}
# As deploy/kubernetes/policy.yaml, for the account of this release.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ .Release.Namespace }}-{{ .Release.Name }}-pods
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [pods]}
  matchConditions:
    - name: by-iace
      expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:{{ .Release.Name }}'
  variables:
    - {name: labels, expression: "object.metadata.?labels.orValue({})"}
    - {name: oldLabels, expression: "oldObject.metadata.?labels.orValue({})"}
    - {name: notes, expression: "object.metadata.?annotations.orValue({})"}
    - {name: oldNotes, expression: "oldObject.metadata.?annotations.orValue({})"}
    # The labels that an earlier release has removed from a pod, each as "name=value".
    - {name: removed, expression: "variables.notes[?'iace.dev/removed-labels'].orValue('').split(',')"}
    - {name: oldRemoved, expression: "variables.oldNotes[?'iace.dev/removed-labels'].orValue('').split(',')"}
    - name: own
      expression: >-
        ['iace.dev/isolated', 'iace.dev/removed-labels', 'controller.kubernetes.io/pod-deletion-cost',
        'cluster-autoscaler.kubernetes.io/safe-to-evict', 'iace.dev/replacement']
    # The name of a ReplicaSet begins with that of its Deployment.
    - name: replicaSets
      expression: oldObject.metadata.?ownerReferences.orValue([]).filter(o, o.kind == 'ReplicaSet').map(o, o.name)
  validations:
    - expression: object.spec == oldObject.spec
      message: IACE changes no spec
    - expression: >-
        variables.labels.all(k, k == '{{ $label }}' || variables.oldLabels[?k] == optional.of(variables.labels[k])
        || (k + '=' + variables.labels[k]) in variables.oldRemoved)
      message: IACE sets the label {{ $label }}, and otherwise returns labels that it has removed
    - expression: variables.oldLabels.all(k, k in variables.labels || k == '{{ $label }}')
      message: IACE removes no label but {{ $label }}
    - expression: "!('iace.dev/removed-labels' in variables.notes) || variables.removed == variables.oldRemoved"
      message: IACE notes no further labels as removed
    - expression: >-
        variables.notes.all(k, k in variables.own || variables.oldNotes[?k] == optional.of(variables.notes[k]))
        && variables.oldNotes.all(k, k in variables.own || k in variables.notes)
      message: IACE changes its own annotations, the deletion cost and safe-to-evict alone
    - expression: >-
        object.metadata.?ownerReferences.orValue([])
        .filter(o, o.kind != 'Pod' && !variables.replicaSets.exists(r, r.startsWith(o.name + '-'))).map(o, o.uid)
        == oldObject.metadata.?ownerReferences.orValue([])
        .filter(o, o.kind != 'Pod' && !variables.replicaSets.exists(r, r.startsWith(o.name + '-'))).map(o, o.uid)
      message: IACE gives a pod no other owner than its Deployment or a sibling
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ .Release.Namespace }}-{{ .Release.Name }}-pods
spec:
  policyName: {{ .Release.Namespace }}-{{ .Release.Name }}-pods
  validationActions: [Deny]
{{- end }}
