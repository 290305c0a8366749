apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "iace.labels" . | nindent 4 }}
  annotations: # for the next upgrade
    iace.dev/defaults: {{ include "iace.defaults" . | quote }}
    iace.dev/evict: {{ include "iace.evict" . | quote }}
data:
  iace.toml: |
    {{- $toml := include "iace.tomlTable" (dict "path" list "table" (include "iace.settings" . | fromJson)) | trim }}
    {{- $toml | nindent 4 }}
    {{- with include "iace.appendedConfig" . }}
      {{- range regexFindAll `(?m)^\s*\[[\w.]+\]` . -1 }}
        {{- if has (trim .) (splitList "\n" $toml) }}
          {{- fail (printf "config repeats the chart's table %s: use Helm 3.17 or newer, or write config as YAML" (trim .)) }}
        {{- end }}
      {{- end }}
      {{- . | nindent 4 }}
    {{- end }}
