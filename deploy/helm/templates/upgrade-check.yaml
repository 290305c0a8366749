{{- /* Before an upgrade stops a working IACE, a job tries the new image, settings, Secrets and placement. */}}
{{- $running := dict }}
{{- if .Release.IsUpgrade }}{{ $running = lookup "apps/v1" "Deployment" .Release.Namespace .Release.Name }}{{ end }}
{{- if dig "status" "readyReplicas" 0 $running }}
{{- $isSecret := include "iace.healsProgram" . }}
apiVersion: v1
kind: {{ if $isSecret }}Secret{{ else }}ConfigMap{{ end }}
metadata:
  name: {{ .Release.Name }}-check
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{ if $isSecret }}stringData{{ else }}data{{ end }}:
  new.toml: |
    {{- include "iace.toml" . | nindent 4 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-check
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  activeDeadlineSeconds: 240
  backoffLimit: 0
  ttlSecondsAfterFinished: 3600 # its log says what is wrong
  template:
    spec:
      restartPolicy: Never
      {{- include "iace.pod" . | nindent 6 }}
      containers:
        - name: check
          {{- include "iace.container" . | nindent 10 }}
          args: [config, check, --config, /etc/iace/new.toml]
          env: {{ .Values.env | default list | toJson }}
          workingDir: /etc/iace
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            {{- include "iace.mounts" . | nindent 12 }}
      volumes:
        {{- include "iace.volumes" (dict "config" (print .Release.Name "-check") "isSecret" $isSecret "secrets" .Values.secrets) | nindent 8 }}
{{- end }}
