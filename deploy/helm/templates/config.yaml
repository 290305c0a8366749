apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "iace.labels" . | nindent 4 }}
data:
  iace.toml: |
    {{- include "iace.tomlTable" (dict "path" list "table" (include "iace.settings" . | fromJson)) | trim | nindent 4 }}
