{{- define "iace.releasePod" -}}
restartPolicy: Never
{{- include "iace.pod" . | nindent 0 }}
containers:
  - name: release
    {{- include "iace.container" . | nindent 4 }}
    args: {{ .args }}
    {{- $env := list }}
    {{- range .Values.env }}
      {{- if or (not (hasPrefix "IACE_" .name)) (hasPrefix "IACE_FLEET__ACTUATOR__" .name) }}{{ $env = append $env . }}{{ end }}
    {{- end }}
    env: {{ toJson $env }}
    workingDir: /etc/iace # the image's own is closed to the users that OpenShift assigns
    resources:
      requests: {cpu: 10m, memory: 64Mi}
      limits: {memory: 256Mi}
    volumeMounts:
      {{- include "iace.mounts" . | nindent 6 }}
volumes:
  {{- include "iace.volumes" (dict "config" .Release.Name "secrets" .Values.secrets "optional" true) | nindent 2 }}
{{- end }}
{{- /* A program has no such jobs: its rollback needs the controller's volume. */}}
{{- if not (include "iace.healsProgram" .) }}
# Readmits the pods that a stopped controller has left isolated, within their time limit. When the chart is removed,
# another job takes over from the controller, so that it isolates nothing more, and readmits all pods.
# Both get only the settings that find the pods, so that a mistake in any other one cannot stop them.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-release
spec:
  schedule: "* * * * *"
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 1
  jobTemplate:
    spec:
      activeDeadlineSeconds: 120
      backoffLimit: 0
      template:
        spec:
          {{- include "iace.releasePod" (merge (dict "args" "[release, --before, 90s, --config, /etc/iace/release.toml]") .) | nindent 10 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-removal
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  activeDeadlineSeconds: 120
  backoffLimit: 0
  template:
    spec:
      {{- include "iace.releasePod" (merge (dict "args" "[release, --all, --take-over, --config, /etc/iace/release.toml]") .) | nindent 6 }}
{{- end }}
