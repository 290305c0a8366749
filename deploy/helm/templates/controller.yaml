{{- $api := (include "iace.settings" . | fromJson).api -}}
{{- $scheme := ternary "HTTP" "HTTPS" (empty $api.tls_cert_file) -}}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ .Release.Name }}
spec:
  accessModes: [ReadWriteOnce]
  {{- with .Values.storageClass }}
  storageClassName: {{ ternary "" . (eq . "-") | quote }}
  {{- end }}
  resources:
    requests:
      storage: {{ .Values.storage }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "iace.labels" . | nindent 4 }}
spec:
  replicas: 1 # the journal has one writer
  strategy:
    type: Recreate
  selector:
    matchLabels:
      {{- include "iace.labels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "iace.labels" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      annotations:
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
        iace.dev/config: {{ include (print $.Template.BasePath "/config.yaml") . | sha256sum }} # a change restarts it
    spec:
      {{- include "iace.pod" . | nindent 6 }}
      {{- if include "iace.healsProgram" . }}
      terminationGracePeriodSeconds: 900 # a stop rolls back an open trial, and nothing outlives the container
      {{- end }}
      containers:
        - name: iace
          {{- include "iace.container" . | nindent 10 }}
          args: [govern, --config, /etc/iace/iace.toml]
          {{- with .Values.env }}
          env: {{ toJson . }}
          {{- end }}
          ports:
            - name: api
              containerPort: {{ $api.port | default 8470 }}
          startupProbe:
            httpGet: {path: /livez, port: api, scheme: {{ $scheme }}}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /livez, port: api, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: api, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            {{- include "iace.mounts" . | nindent 12 }}
            - {name: data, mountPath: /var/lib/iace}
            - {name: tmp, mountPath: /tmp}
      volumes:
        {{- include "iace.volumes" (dict "config" .Release.Name "isSecret" (include "iace.healsProgram" .) "secrets" .Values.secrets) | nindent 8 }}
        - name: data
          persistentVolumeClaim:
            claimName: {{ .Release.Name }}
        - name: tmp
          emptyDir:
            medium: Memory
            sizeLimit: 64Mi
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "iace.labels" . | nindent 4 }}
spec:
  selector:
    {{- include "iace.labels" . | nindent 4 }}
  publishNotReadyAddresses: true # a controller that cannot govern says why
  ports:
    - name: api
      port: 8470
      targetPort: api
