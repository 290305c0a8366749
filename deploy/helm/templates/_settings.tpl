{{- /* The text of iace.toml. */}}
{{- define "iace.toml" -}}
{{- $toml := include "iace.tomlTable" (dict "path" list "table" (include "iace.settings" . | fromJson)) | trim }}
{{- $toml }}
{{- with include "iace.appendedConfig" . }}
  {{- range regexFindAll `(?m)^\s*\[[\w.]+\]` . -1 }}
    {{- if has (trim .) (splitList "\n" $toml) }}
      {{- fail (printf "config repeats the chart's table %s: use Helm 3.17 or newer, or write config as YAML" (trim .)) }}
    {{- end }}
  {{- end }}
  {{- print "\n" . }}
{{- end }}
{{- end }}

{{- /* "true" if the release heals a program, and "" if it governs pods. */}}
{{- define "iace.healsProgram" }}{{ if eq (toString (include "iace.settings" . | fromJson).plant.kind) "program" }}true{{ end }}{{ end }}

{{- /* A text of [fleet.actuator] that decides on IACE's rights, for a list of the context and its name. `env` wins. */}}
{{- define "iace.actuatorSetting" -}}
{{- $value := get (include "iace.settings" (first .) | fromJson).fleet.actuator (last .) }}
{{- range (first .).Values.env }}
  {{- if eq .name (print "IACE_FLEET__ACTUATOR__" (upper (last $))) }}
    {{- if .valueFrom }}{{ fail (printf "env: %s decides on IACE's rights, so set it in `config` instead" .name) }}{{ end }}
    {{- $value = .value | default $value }}
  {{- end }}
{{- end }}
{{- $value | default "" }}
{{- end }}

{{- define "iace.governedNamespace" }}{{ include "iace.actuatorSetting" (list . "namespace") }}{{ end }}
{{- define "iace.servingLabel" }}{{ include "iace.actuatorSetting" (list . "label") | default "iace.dev/serving" }}{{ end }}

{{- /* The text of `config` if this Helm cannot parse it. It then follows the other settings as it is. */}}
{{- define "iace.appendedConfig" -}}
{{- if and (kindIs "string" .Values.config) (regexMatch `^v?3\.(1[0-6]|\d)\b` .Capabilities.HelmVersion.Version) }}
  {{- .Values.config }}
{{- end }}
{{- end }}

{{- /* IACE's settings as JSON: those that the other values imply, with `config` merged over them. */}}
{{- define "iace.settings" -}}
{{- $appended := include "iace.appendedConfig" . }}
{{- $config := ternary .Values.config nil (empty $appended) | default dict }}
{{- if kindIs "string" $config }}
  {{- /* Through `tpl`, so that a Helm before 3.17, which lacks `fromToml`, can render the rest of the chart. */}}
  {{- $config = tpl "{{ .Values.config | fromToml | toJson }}" . | fromJson }}
  {{- with $config.Error }}{{ fail (printf "config is not valid TOML: %s" .) }}{{ end }}
{{- end }}
{{- $config = deepCopy $config }}
{{- $check := dict "tables" (.Files.Get "settings.yaml" | fromYaml) "path" "config" "rule" (dict "table" "Config") }}
{{- include "iace.checkTable" (set $check "value" $config) }}

{{- $hasSelectors := regexMatch `(?m)^\s*\[\s*fleet\.signals\b` $appended }}
{{- range dig "fleet" "signals" dict $config }}
  {{- if omit . "slower_by_s" "worse_by" }}{{ $hasSelectors = true }}{{ end }}
{{- end }}
{{- $isProgram := eq (toString (dig "plant" "kind" "" $config)) "program" }}
{{- $url := dig "plant" "url" .Values.prometheus $config }}
{{- if and (or $hasSelectors $isProgram) (kindIs "invalid" $url) }}
  {{- $url = "http://prometheus-operated.monitoring:9090" }}
{{- end }}

{{- $plant := dict "kind" "fleet" }}
{{- $actuator := dict "kind" "kubernetes" "isolate" (.Values.isolate | default (ternary "replace" "label" (eq (toString .Values.evict) "true"))) }}
{{- $fleet := dict "actuator" $actuator }}
{{- with .Values.namespace }}{{ $_ := set $actuator "namespace" . }}{{ end }}
{{- if not (dig "fleet" "actuator" "selector" "" $config) }}{{ $_ := set $actuator "services" "labelled" }}{{ end }}
{{- with $url }}
  {{- $_ := set $plant "url" . }}
  {{- if not $hasSelectors }}
    {{- $errors := dict "bad" `http_requests_total{code=~"5.."}` "of" "http_requests_total" }}
    {{- $_ := set $fleet "signals" (dict "errors" $errors) }}
  {{- end }}
{{- end }}

{{- with .Values.ingress }}
  {{- $isImplied := or (not $url) (not (empty .namespace)) }}
  {{- if ternary .enabled $isImplied (kindIs "bool" .enabled) }}
    {{- $source := printf "gateway:%s" (.namespace | default "") }}
    {{- if and .namespace .selector }}{{ $source = printf "pods:%s/%s" .namespace .selector }}{{ end }}
    {{- $_ := set $fleet "log" (dict "sources" (list $source)) }}
  {{- end }}
{{- end }}

{{- /* Every request to the API but /livez and /readyz needs a token. */}}
{{- $settings := dict "plant" $plant "fleet" $fleet "api" (dict "host" "0.0.0.0") "log" (dict "format" "json") }}
{{- $_ := set $settings "schedule" (dict "interval_s" (float64 .Values.interval)) }}
{{- /* IACE finds a program's scrape interval itself. */}}
{{- if $isProgram }}{{ $settings = omit $settings "fleet" "schedule" }}{{ end }}
{{- include "iace.checkTable" (set $check "value" $settings) }}
{{- mergeOverwrite $settings $config | toJson }}
{{- end }}

{{- /* The `table` at a `path` as TOML. Helm's `toToml` would write whole numbers as 3.0, which IACE refuses. */}}
{{- define "iace.tomlTable" -}}
{{- $lines := list }}
{{- $tables := "" }}
{{- range $name, $value := .table }}
  {{- $key := ternary $name (toRawJson $name) (regexMatch "^[A-Za-z0-9_-]+$" $name) }}
  {{- if kindIs "map" $value }}
    {{- $tables = print $tables (include "iace.tomlTable" (dict "path" (append $.path $key) "table" $value)) }}
  {{- else if not (kindIs "invalid" $value) }}
    {{- $lines = append $lines (printf "%s = %s" $key (include "iace.tomlValue" $value)) }}
  {{- end }}
{{- end }}
{{- if and .path (or $lines (not $tables)) }}{{ printf "\n[%s]\n" (join "." .path) }}{{ end }}
{{- range $lines }}{{ println . }}{{ end }}
{{- $tables }}
{{- end }}

{{- define "iace.tomlValue" -}}
{{- $parts := list }}
{{- if kindIs "map" . }}
  {{- range $name, $value := . }}
    {{- $parts = append $parts (printf "%s = %s" (toRawJson $name) (include "iace.tomlValue" $value)) }}
  {{- end }}
  {{- printf "{%s}" (join ", " $parts) }}
{{- else if kindIs "slice" . }}
  {{- range . }}{{ $parts = append $parts (include "iace.tomlValue" .) }}{{ end }}
  {{- printf "[%s]" (join ", " $parts) }}
{{- else }}
  {{- toRawJson . }}
{{- end }}
{{- end }}
