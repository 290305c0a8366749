{{- /* Converts `.value` in place to the type of its `.rule` in settings.yaml, or stops Helm. `--set` gives 0.25 as text. */}}
{{- define "iace.checkSetting" -}}
{{- $type := .rule.type | default "" }}
{{- $expected := "" }}
{{- if kindIs "invalid" .value }}
{{- else if eq $type "object" }}
  {{- if kindIs "map" .value }}{{ include "iace.checkTable" . }}{{ else }}{{ $expected = "a table of settings" }}{{ end }}
{{- else if eq $type "array" }}
  {{- $items := list }}
  {{- range ternary .value (list .value) (kindIs "slice" .value) }}
    {{- $item := dict "tables" $.tables "path" $.path "rule" ($.rule.items | default dict) "value" . }}
    {{- include "iace.checkSetting" $item }}
    {{- if not (kindIs "invalid" $item.value) }}{{ $items = append $items $item.value }}{{ end }}
  {{- end }}
  {{- $_ := set . "value" $items }}
{{- else if $type }}
  {{- $text := ternary .value (toJson .value) (kindIs "string" .value) }}
  {{- if eq $type "boolean" }}
    {{- if has $text (list "true" "false") }}{{ $_ := set . "value" (eq $text "true") }}
    {{- else }}{{ $expected = "true or false" }}{{ end }}
  {{- else if ne $type "string" }}
    {{- if regexMatch `^[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d{1,2})?$` $text }}
      {{- $_ := set . "value" (float64 $text) }}
      {{- $expected = include "iace.brokenLimit" . }}
    {{- else if ne (toString .rule.format) "written" }}{{ $expected = "a number" }}
    {{- else if not (and (kindIs "string" .value) .value) }}{{ $expected = `a number, or a text such as "64MB"` }}{{ end }}
  {{- else if and .rule.enum (not (has $text (.rule.enum | default list))) }}
    {{- $expected = join " or " .rule.enum }}
  {{- else if or (kindIs "map" .value) (kindIs "slice" .value) (lt (len $text) (int .rule.minLength)) }}
    {{- $expected = "some text" }}
  {{- else }}
    {{- $_ := set . "value" $text }}
  {{- end }}
{{- end }}
{{- if $expected }}
  {{- fail (printf "%s: expected %s, got %s. See docs/configuration.md" .path $expected (toJson .value)) }}
{{- end }}
{{- end }}

{{- define "iace.checkTable" -}}
{{- range $name, $value := .value }}
  {{- $setting := dict "tables" $.tables "path" (print $.path "." $name) "rule" ($.rule.items | default dict) "value" $value }}
  {{- with $.rule.table }}
    {{- $rules := get $.tables . }}
    {{- if not (or (hasKey $rules $name) (kindIs "invalid" $value)) }}
      {{- fail (printf "%s: no such setting. Use one of: %s" $setting.path (keys $rules | sortAlpha | join ", ")) }}
    {{- end }}
    {{- $_ := set $setting "rule" (get $rules $name | default dict) }}
  {{- end }}
  {{- include "iace.checkSetting" $setting }}
  {{- $_ := set $.value $name $setting.value }}
{{- end }}
{{- end }}

{{- /* What the number `.value` should be, if it breaks its `.rule`. */}}
{{- define "iace.brokenLimit" -}}
{{- $value := .value }}
{{- with .rule }}
  {{- if and (eq .type "integer") (ne $value (floor $value)) }}a whole number
  {{- else if and (hasKey . "minimum") (lt $value (float64 .minimum)) }}at least {{ .minimum }}
  {{- else if and (hasKey . "maximum") (gt $value (float64 .maximum)) }}at most {{ .maximum }}
  {{- else if and (hasKey . "exclusiveMinimum") (le $value (float64 .exclusiveMinimum)) }}more than {{ .exclusiveMinimum }}
  {{- else if and (hasKey . "exclusiveMaximum") (ge $value (float64 .exclusiveMaximum)) }}less than {{ .exclusiveMaximum }}
  {{- end }}
{{- end }}
{{- end }}

{{- /* Stops Helm if IACE or its jobs could not run in a pod with these settings, although each of them is valid. */}}
{{- define "iace.checkTogether" -}}
{{- $settings := include "iace.settings" . | fromJson }}
{{- if or (regexMatch `^(127\.|localhost$|::1$)` ($settings.api.host | default "localhost")) (eq (toString $settings.api.port) "0") }}
  {{- fail "config.api: the kubelet could not reach IACE, and would restart it. Remove `host`, and do not use port 0" }}
{{- else if not (include "iace.healsProgram" .) }}
  {{- include "iace.checkDefaults" . }}
  {{- include "iace.checkChoices" . }}
  {{- include "iace.checkFleet" . }}
{{- else if or $settings.fleet .Values.namespace .Values.evict .Values.isolate .Values.cordon .Values.ingress.enabled .Values.ingress.namespace }}
  {{- fail "A release for a program governs no pods. Remove namespace, evict, isolate, cordon, ingress and config.fleet" }}
{{- else if not (or $settings.plant.url .Values.env) }}
  {{- fail "IACE reads a program's KPIs from Prometheus. Name yours with `prometheus`" }}
{{- else if and .Release.IsUpgrade (lookup "v1" "ConfigMap" .Release.Namespace .Release.Name) }}
  {{- fail "This release governs pods, and nothing would readmit them. Install the program as another release" }}
{{- end }}
{{- end }}

{{- define "iace.checkFleet" -}}
{{- $settings := include "iace.settings" . | fromJson }}
{{- $actuator := $settings.fleet.actuator }}
{{- $label := include "iace.servingLabel" . }}
{{- if ne (toString $settings.plant.kind) "fleet" | and (eq (toString $actuator.kind) "kubernetes") }}
  {{- fail "config.plant.kind: expected `program`, or `fleet` for pods, which is the default" }}
{{- else if not (regexMatch `^([a-z0-9]([a-z0-9.-]*[a-z0-9])?/)?[A-Za-z0-9]([\w.-]{0,61}[A-Za-z0-9])?$` $label) }}
  {{- fail (printf "config.fleet.actuator.label: expected [domain/]name, got %q" $label) }}
{{- else if and $actuator.selector (or (not (include "iace.governedNamespace" .)) $actuator.services (contains $label (toString $actuator.selector))) }}
  {{- fail (printf "config.fleet.actuator.selector: set `namespace` too, leave out `services`, and do not select by %s" $label) }}
{{- else if not (or $settings.plant.url $settings.fleet.log .Values.env (include "iace.appendedConfig" .)) }}
  {{- fail "IACE would have nothing to judge pods by. Set ingress.enabled=true, or name your Prometheus with `prometheus`" }}
{{- end }}
{{- end }}
