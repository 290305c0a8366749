apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "iace.labels" . | nindent 4 }}
data:
  iace.toml: |
    [plant]
    kind = "fleet"
    {{- with .Values.prometheus }}
    url = {{ . | quote }}
    {{- end }}

    [schedule]
    interval_s = {{ .Values.interval }}

    [fleet.actuator]
    kind = "kubernetes"
    services = "labelled"
    isolate = {{ .Values.isolate | quote }}
    {{- with .Values.namespace }}
    namespace = {{ . | quote }}
    {{- end }}
    {{- with .Values.ingress.namespace }}

    [fleet.log]
    sources = [{{ printf "pods:%s/%s" . $.Values.ingress.selector | quote }}]
    {{- end }}

    [api]
    host = "0.0.0.0" # of the pod: every question but /livez and /readyz needs a token

    [log]
    format = "json"

    {{- .Values.config | nindent 4 }}
