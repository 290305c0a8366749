{{- include "iace.checkTogether" . -}}
{{- if include "iace.healsProgram" . -}}
# The arguments of a command can contain a password.
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "iace.labels" . | nindent 4 }}
data:
  iace.toml: {{ include "iace.toml" . | b64enc }}
{{- else -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "iace.labels" . | nindent 4 }}
  annotations: # for the next upgrade
    iace.dev/evict: {{ eq (include "iace.evict" .) "true" | ternary "requested" "false" | quote }}
data:
  iace.toml: |
    {{- include "iace.toml" . | nindent 4 }}
  release.toml: |
    {{- /* `iace release` reads no log, but valid settings name some evidence. */}}
    {{- $actuator := (include "iace.settings" . | fromJson).fleet.actuator }}
    {{- $fleet := dict "actuator" $actuator "log" (dict "sources" (list (print "gateway:" .Release.Namespace))) }}
    {{- include "iace.tomlTable" (dict "path" list "table" (dict "plant" (dict "kind" "fleet") "fleet" $fleet)) | trim | nindent 4 }}
{{- end }}
