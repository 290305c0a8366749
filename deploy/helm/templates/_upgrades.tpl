{{- /* The value of `defaults`. Charts before 2.2 had other ones, and an upgrade keeps those of the installed release. */}}
{{- define "iace.defaults" -}}
{{- if .Values.defaults }}
  {{- .Values.defaults }}
{{- else if not .Release.IsUpgrade -}}
  gateway
{{- else }}
  {{- $defaults := (include "iace.installed" . | fromJson).defaults }}
  {{- $hasNewerValues := or (kindIs "map" .Values.config) (kindIs "bool" (.Values.ingress | default dict).enabled) }}
  {{- $isSame := eq (include "iace.settingsWith" (list . "gateway")) (include "iace.settingsWith" (list . "prometheus")) }}
  {{- if not (or $defaults $hasNewerValues $isSame) }}
    {{- fail (print
      "Helm cannot read the installed release, as in a dry run, helm diff or helmfile, so the chart cannot keep its evidence.\n"
      "Use --dry-run=server, or add one to your values. A release that began with chart 2.2 or later has `gateway`:\n"
      "  --set defaults=prometheus  as before 2.2: read Prometheus, and ingress-nginx's log in ingress.namespace\n"
      "  --set defaults=gateway     follow the gateway's log; without ingress.namespace, IACE may read all pods' logs") }}
  {{- end }}
  {{- $defaults | default "gateway" }}
{{- end }}
{{- end }}

{{- /* "true" if IACE may evict pods, and else "false". An upgrade does not add that right unasked. */}}
{{- define "iace.evict" -}}
{{- $wasAllowed := ne (toString (include "iace.installed" . | fromJson).evict) "false" }}
{{- $isAllowed := ternary .Values.evict $wasAllowed (kindIs "bool" .Values.evict) }}
{{- if and (not $isAllowed) (eq (include "iace.settings" . | fromJson).fleet.actuator.isolate "replace") }}
  {{- fail (print
    "With isolate=replace, IACE evicts a bad pod, and this release lacks that right. Add one to your values:\n"
    "  --set evict=true     grant it\n"
    "  --set isolate=label  keep bad pods; they need the label that docs/balancers/kubernetes.md describes") }}
{{- end }}
{{- $isAllowed }}
{{- end }}

{{- /* `defaults` and `evict` of the installed release as JSON; empty without one, or without access to the cluster. */}}
{{- define "iace.installed" -}}
{{- $installed := dict }}
{{- if .Release.IsUpgrade }}
  {{- with lookup "v1" "ConfigMap" .Release.Namespace .Release.Name }}
    {{- /* Earlier charts wrote no annotations. Those before 2.2 began with [plant], and 2.2 sorts its tables. */}}
    {{- $isOld := dig "data" "iace.toml" "" . | hasPrefix "[plant]" }}
    {{- $defaults := dig "metadata" "annotations" "iace.dev/defaults" (ternary "prometheus" "gateway" $isOld) . }}
    {{- $installed = dict "defaults" $defaults "evict" (dig "metadata" "annotations" "iace.dev/evict" (not $isOld) .) }}
  {{- end }}
{{- end }}
{{- toJson $installed }}
{{- end }}
