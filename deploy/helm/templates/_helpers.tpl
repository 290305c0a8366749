{{- define "iace.labels" -}}
app.kubernetes.io/name: iace
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "iace.container" -}}
image: {{ .Values.image }}
{{- with .Values.imagePullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}

{{- define "iace.securityContext" -}}
securityContext:
  runAsNonRoot: true
  {{- if not (.Capabilities.APIVersions.Has "security.openshift.io/v1") }} # OpenShift gives each namespace its own users
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  {{- end }}
  seccompProfile:
    type: RuntimeDefault
{{- end }}

{{- /* What all pods of the release share. */}}
{{- define "iace.pod" -}}
serviceAccountName: {{ .Release.Name }}
{{ include "iace.securityContext" . }}
{{- range $name, $value := pick .Values "imagePullSecrets" "nodeSelector" "tolerations" "affinity" "priorityClassName" }}
{{- if $value }}
{{ $name }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{- define "iace.mounts" -}}
- {name: config, mountPath: /etc/iace, readOnly: true}
{{- range $number, $name := .Values.secrets }}
- {name: secret-{{ $number }}, mountPath: /etc/iace-secrets/{{ $name }}, readOnly: true}
{{- end }}
{{- end }}

{{- /* The volumes of the ConfigMap `.config`, or the Secret if it `.isSecret`, and of the `.secrets`, which may be `.optional`. */}}
{{- define "iace.volumes" -}}
{{- if .isSecret -}}
- {name: config, secret: {secretName: {{ .config }}, defaultMode: 0440}}
{{- else -}}
- {name: config, configMap: {name: {{ .config }}}}
{{- end }}
{{- range $number, $name := .secrets }}
- {name: secret-{{ $number }}, secret: {secretName: {{ quote $name }}, defaultMode: 0440{{ if $.optional }}, optional: true{{ end }}}}
{{- end }}
{{- end }}
