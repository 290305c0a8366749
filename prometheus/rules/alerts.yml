# Each alert is declared in controller/views/alerting/alerts.toml. `make docs` writes the generated blocks, and every
# severity and summary, from there.
#
# An alert reports a state that needs action, not an event. To avoid flapping, each has a minimum time before it fires and
# one for which it keeps firing, and fluctuating values are averaged first. The numbers are durations, not limits of the
# governed system: for configurable limits the alert uses the exported setting, such as `iace_tick_interval_seconds`.
# An alert that silences others in alertmanager.yml keeps firing for longer than they do.
#
# One drift of a QECS cluster breaks several limits. Those alerts have the label `incident`, so that they share a page.
#
# Only the daemon's own series count (`job="iace"`): metrics that a run has pushed stay at the Pushgateway, and would keep
# alerting long after the run. Runs have one alert, on their exit code.
groups:
  - name: iace-controller
    rules:
      # `absent` has only the labels of its selector, so it covers a job without targets: together with the plants of
      # the second half it would report one dead controller twice.
      - alert: IaceControllerAbsent
        expr: |-
          (absent(iace_build_info{job="iace"}) unless on (job) up{job="iace"})
          or (group by (job, plant) (up{job="iace"}) unless on (job, plant) iace_build_info{job="iace"})
        for: 30s
        keep_firing_for: 30s
        labels:
          severity: 'critical'
          scope: 'controller'
        annotations:
          summary: 'No controller answers, so nothing is governed.'
          description: 'No target of job {{ $labels.job }}{{ with $labels.plant }} at plant {{ . }}{{ end }} exports a controller''s metrics.'
          to_do: 'Start `iace govern` again. Until then no bad server is isolated, and those that it has drained return within some minutes.'
          command: 'iace explain IaceControllerAbsent'
          runbook_url: 'http://{{ with query `sort_desc(up{job="iace"})` }}{{ . | first | label "instance" }}{{ else }}127.0.0.1:8470{{ end }}/runbooks/IaceControllerAbsent.md'
      # Each reconnection to the plant raises the epoch. A standby has none, but it has a start time.
      - alert: IaceControllerRestarting
        expr: |-
          changes(iace_start_time_seconds{job="iace"}[30m]) > 3
          or changes(iace_epoch{job="iace"}[30m]) > 3
        for: 0s
        keep_firing_for: 5m
        labels:
          severity: 'warning'
          scope: 'controller'
        annotations:
          summary: 'A controller restarts repeatedly, so it governs or stands by only briefly.'
          description: '{{ $labels.instance }} has started or reconnected {{ $value | printf "%.0f" }} times within the last 30 minutes.'
          command: 'iace explain IaceControllerRestarting'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceControllerRestarting.md'
      - alert: IaceNoLeader
        expr: |-
          plant:iace_leader:max{job="iace"} == 0
        for: 30s
        keep_firing_for: 30s
        labels:
          severity: 'critical'
          scope: 'controller'
        annotations:
          summary: 'No controller may act, so nothing is governed.'
          description: 'None of the controllers of job {{ $labels.job }}{{ with $labels.plant }} at plant {{ . }}{{ end }} holds the lease.'
          command: 'iace explain IaceNoLeader'
          runbook_url: 'http://{{ with query `sort_desc(up{job="iace"})` }}{{ . | first | label "instance" }}{{ else }}127.0.0.1:8470{{ end }}/runbooks/IaceNoLeader.md'
      # A leader that was halted and replaced reports that it leads until it renews its lease.
      - alert: IaceTwoLeaders
        expr: |-
          sum by (job, plant) (iace_leader{job="iace"}) > 1
        for: 1m
        keep_firing_for: 30s
        labels:
          severity: 'critical'
          scope: 'controller'
        annotations:
          summary: 'Several controllers believe that they may act on the same system.'
          description: '{{ $value | printf "%.0f" }} controllers of job {{ $labels.job }}{{ with $labels.plant }} at plant {{ . }}{{ end }} believe that they lead.'
          command: 'iace explain IaceTwoLeaders'
          runbook_url: 'http://{{ with query `sort_desc(up{job="iace"})` }}{{ . | first | label "instance" }}{{ else }}127.0.0.1:8470{{ end }}/runbooks/IaceTwoLeaders.md'
      - alert: IaceNoStandby
        expr: |-
          count by (job, plant) (iace_journal_shared{job="iace"} == 1) < 2
        for: 5m
        keep_firing_for: 1m
        labels:
          severity: 'warning'
          scope: 'controller'
        annotations:
          summary: 'No standby controller is running, so none would take over.'
          description: 'Only one controller of job {{ $labels.job }}{{ with $labels.plant }} at plant {{ . }}{{ end }} answers, although its journal can be shared.'
          command: 'iace explain IaceNoStandby'
          runbook_url: 'http://{{ with query `sort_desc(up{job="iace"})` }}{{ . | first | label "instance" }}{{ else }}127.0.0.1:8470{{ end }}/runbooks/IaceNoStandby.md'
      - alert: IaceLeadershipLost
        expr: |-
          iace_leader{job="iace"} == 0
          and max_over_time(iace_leader{job="iace"}[10m]) == 1
        for: 5s
        keep_firing_for: 15s
        labels:
          severity: 'warning'
          scope: 'controller'
        annotations:
          summary: 'A controller has lost its leadership.'
          description: '{{ $labels.instance }} was leading within the last 10 minutes and may no longer act.'
          command: 'iace explain IaceLeadershipLost'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceLeadershipLost.md'
      - alert: IaceJournalFailed
        expr: |-
          increase(iace_journal_failures_total{job="iace"}[10m]) > 0
          unless (iace_leader{job="iace"} == 1 and iace_journal_shared{job="iace"} == 1)
        for: 0s
        keep_firing_for: 2m
        labels:
          severity: 'critical'
          scope: 'controller'
        annotations:
          summary: 'IACE cannot write its decisions to the journal, so it carries none out.'
          description: 'The journal of {{ $labels.instance }} could not store {{ $value | printf "%.0f" }} decisions within the last 10 minutes.'
          command: 'iace explain IaceJournalFailed'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceJournalFailed.md'
      - alert: IaceDiskFull
        expr: |-
          iace_disk_free_bytes{job="iace"} < iace_disk_free_min_bytes{job="iace"}
        for: 0s
        keep_firing_for: 1m
        labels:
          severity: 'critical'
          scope: 'controller'
        annotations:
          summary: 'The controller''s disk is nearly full: no telemetry is stored, and decisions may be next.'
          description: '{{ $labels.instance }} has {{ $value | humanize1024 }}B left for its decisions.'
          command: 'iace explain IaceDiskFull'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceDiskFull.md'
      - alert: IaceDiskFilling
        expr: |-
          iace_disk_free_bytes{job="iace"} < 4 * iace_disk_free_min_bytes{job="iace"}
          and iace_disk_free_bytes{job="iace"} >= iace_disk_free_min_bytes{job="iace"}
        for: 1m
        keep_firing_for: 5m
        labels:
          severity: 'warning'
          scope: 'controller'
        annotations:
          summary: 'The controller''s disk is filling up.'
          description: '{{ $labels.instance }} has {{ $value | humanize1024 }}B left, and soon stores no telemetry.'
          command: 'iace explain IaceDiskFilling'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceDiskFilling.md'
      # A single halt affects the rate for five minutes, so only repeated halts are reported.
      - alert: IaceTicksMissed
        expr: |-
          instance:iace_ticks_missed_per_ticks:ratio_rate5m{job="iace"} > 0.05
        for: 5m
        keep_firing_for: 5m
        labels:
          severity: 'warning'
          scope: 'plant'
        annotations:
          summary: 'The controller measures less often than scheduled.'
          description: '{{ $labels.instance }} has missed {{ $value | humanizePercentage }} of its scheduled ticks over the last 5 minutes.'
          command: 'iace explain IaceTicksMissed'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceTicksMissed.md'
      - alert: IaceSafeMode
        expr: |-
          iace_safe_mode{job="iace"} == 1 unless iace_safe_mode_by_check{job="iace"} == 1 unless iace_storm{job="iace"} == 1
        for: 30s
        keep_firing_for: 1m
        labels:
          severity: 'critical'
          scope: 'controller'
        annotations:
          summary: 'The controller is in SAFE_MODE: it observes, and starts no new action.'
          description: '{{ $labels.instance }} is in SAFE_MODE.'
          command: 'iace explain IaceSafeMode'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceSafeMode.md'
      - alert: IaceConfigRefused
        expr: |-
          iace_config_refused{job="iace"} == 1
        for: 0s
        keep_firing_for: 1m
        labels:
          severity: 'warning'
          scope: 'controller'
        annotations:
          summary: 'The configuration was changed and cannot be used, so the previous one still applies.'
          description: '{{ $labels.instance }} has refused to reload its configuration.'
          command: 'iace explain IaceConfigRefused'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceConfigRefused.md'
  - name: iace-plant
    rules:
      # Over a window, so that repeated restarts do not reset the alert.
      - alert: IaceNobodyJudged
        expr: |-
          max_over_time(iace_nodes_judged{job="iace"}[5m]) == 0
        for: 10m
        keep_firing_for: 1m
        labels:
          severity: 'critical'
          scope: 'controller'
        annotations:
          summary: 'The controller has assessed no server for more than 10 minutes, so a bad one would stay in service.'
          description: '{{ $labels.instance }} has no evidence of any server that is in service.'
          command: 'iace explain IaceNobodyJudged'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceNobodyJudged.md'
      # The controller keeps the problem open while the source comes and goes, so that it pages once.
      - alert: IacePlantDown
        expr: |-
          instance:iace_plant_up:avg30s{job="iace"} == 0
          or (instance:iace_plant_up:avg30s{job="iace"} and on (job, instance) iace_problem{job="iace",alert="IacePlantDown"})
        for: 10s
        keep_firing_for: 1m
        labels:
          severity: 'critical'
          scope: 'plant'
        annotations:
          summary: 'The governed system, or the source of the measurements, does not answer the controller.'
          description: '{{ $labels.instance }} has got no measurements for 30 seconds, or keeps losing them.'
          command: 'iace explain IacePlantDown'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IacePlantDown.md'
      - alert: IaceObservationStale
        expr: |-
          iace_observation_age_seconds{job="iace"} > 10 * iace_tick_interval_seconds{job="iace"}
          unless iace_plant_up{job="iace"} == 0
        for: 30s
        keep_firing_for: 1m
        labels:
          severity: 'critical'
          scope: 'plant'
        annotations:
          summary: 'There are no new measurements, so the controller makes no decisions.'
          description: 'The latest observation of {{ $labels.instance }} is {{ $value | humanizeDuration }} old, more than ten times the interval between its ticks.'
          command: 'iace explain IaceObservationStale'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceObservationStale.md'
      - alert: IaceSourceMissing
        expr: |-
          iace_sources_missing{job="iace"} > 0
        for: 5m
        keep_firing_for: 1m
        labels:
          severity: 'warning'
          scope: 'plant'
        annotations:
          summary: 'IACE gets no measurements from one of its sources. It still has another.'
          description: '{{ $labels.instance }} gets no measurements from {{ $value }} of its sources.'
          command: 'iace explain IaceSourceMissing'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceSourceMissing.md'
      # In a fleet, and while a KPI breaks its limit, other alerts say what is wrong.
      - alert: IaceLedgerDamaged
        expr: |-
          iace_ledger_damaged{job="iace"} == 1
        for: 0s
        keep_firing_for: 5m
        labels:
          severity: 'critical'
          scope: 'ledger'
        annotations:
          summary: 'The ledger is damaged, so its balances cannot be trusted.'
          description: '{{ $labels.instance }} has found a fork, a changed block, wrong sums, wash trades, or a wrong answer to a probe.'
          command: 'iace explain IaceLedgerDamaged'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceLedgerDamaged.md'
      - alert: IaceClusterCheckFailed
        expr: |-
          iace_check_failed{job="iace",check!~"ledger[.].*"} == 1
        for: 0s
        keep_firing_for: 1m
        labels:
          severity: 'critical'
          scope: 'plant'
        annotations:
          summary: 'The cluster raises its own alarm, or has failed a check of its modules, ticks, replication, audit or isolation.'
          description: 'The cluster of {{ $labels.instance }} has failed the check {{ $labels.check }}.'
          command: 'iace explain IaceClusterCheckFailed'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceClusterCheckFailed.md'
      - alert: IaceLimitForecast
        expr: |-
          iace_kpi_breach_forecast_seconds{job="iace"}
        for: 0s
        keep_firing_for: 1m
        labels:
          severity: 'warning'
          scope: 'plant'
          incident: 'cluster'
        annotations:
          summary: 'A KPI will break its limit if its trend continues.'
          description: '{{ $labels.kpi }} at {{ $labels.instance }} will break its limit in {{ range printf `ceil(iace_kpi_breach_earliest_seconds{job="iace",instance=%q,kpi=%q})` $labels.instance $labels.kpi | query }}{{ .Value | humanizeDuration }} to {{ end }}{{ range printf `ceil(iace_kpi_breach_latest_seconds{job="iace",instance=%q,kpi=%q})` $labels.instance $labels.kpi | query }}{{ .Value | humanizeDuration }}{{ else }}about {{ $value | humanizeDuration }}{{ end }}.'
          command: 'iace explain IaceLimitForecast'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceLimitForecast.md'
      - alert: IaceAnomaly
        expr: |-
          kpi_severity:iace_anomalies:increase5m{job="iace",severity="warning"} > 0
          unless on (job, instance) last_over_time(iace_service_servers{job="iace"}[10m])
          unless on (job, instance, kpi) max_over_time(kpi_level:iace_kpi_breach:avg1m{job="iace"}[5m]) > 0.5
        for: 0s
        keep_firing_for: 2m
        labels:
          severity: 'info'
          scope: 'plant'
          incident: 'cluster'
        annotations:
          summary: 'A metric is unusual.'
          description: '{{ $labels.kpi }} at {{ $labels.instance }}: {{ $value | printf "%.0f" }} anomalies began within the last 5 minutes.'
          command: 'iace explain IaceAnomaly'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceAnomaly.md'
      - alert: IaceAnomalyCritical
        expr: |-
          kpi_severity:iace_anomalies:increase5m{job="iace",severity="critical"} > 0
          unless on (job, instance) last_over_time(iace_service_servers{job="iace"}[10m])
          unless on (job, instance, kpi) max_over_time(kpi_level:iace_kpi_breach:avg1m{job="iace"}[5m]) > 0.5
        for: 0s
        keep_firing_for: 2m
        labels:
          severity: 'warning'
          scope: 'plant'
          incident: 'cluster'
        annotations:
          summary: 'A metric is unusual, and critical or implausible.'
          description: '{{ $labels.kpi }} at {{ $labels.instance }}: {{ $value | printf "%.0f" }} critical anomalies began within the last 5 minutes.'
          command: 'iace explain IaceAnomalyCritical'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceAnomalyCritical.md'
  # The controller decides when a problem of servers or services begins and ends, and words it: docs/monitoring.md. An
  # empty label is removed. The texts become annotations, and the alert stays the same if a standby takes over.
  - name: iace-problems
    rules:
      # While no controller leads, nobody knows whether a problem has ended, so it is held. It is dropped ten minutes
      # after the last target was removed from Prometheus.
      - record: problem:iace_problem:held
        expr: |-
          topk by (job, plant, alert, about) (1, iace_problem{job="iace"})
          or on (job, plant, alert, about) (
            (problem:iace_problem:held{job="iace"} unless on (job, plant) iace_problems_open{job="iace"})
            and on (job, plant) last_over_time(up{job="iace"}[10m])
          )
      # generated: problems
      - alert: IaceErrorRatioUnhealthy
        expr: |-
          problem:iace_problem:held{job="iace",alert="IaceErrorRatioUnhealthy"}
        for: 0s
        keep_firing_for: 0s
        labels:
          severity: 'warning'
          scope: 'plant'
          kpi: 'error_ratio'
          alert: ''
          command: ''
          description: ''
          instance: ''
          to_do: ''
        annotations:
          summary: 'error_ratio (requests that failed) has mostly been above its healthy limit.'
          description: '{{ $labels.description }}'
          to_do: '{{ $labels.to_do }}'
          command: 'iace status'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceErrorRatioUnhealthy.md'
      - alert: IaceErrorRatioCritical
        expr: |-
          problem:iace_problem:held{job="iace",alert="IaceErrorRatioCritical"}
        for: 0s
        keep_firing_for: 0s
        labels:
          severity: 'critical'
          scope: 'plant'
          kpi: 'error_ratio'
          alert: ''
          command: ''
          description: ''
          instance: ''
          to_do: ''
        annotations:
          summary: 'error_ratio (requests that failed) has mostly been above its critical limit.'
          description: '{{ $labels.description }}'
          to_do: '{{ $labels.to_do }}'
          command: 'iace status'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceErrorRatioCritical.md'
      - alert: IaceSlowRatioUnhealthy
        expr: |-
          problem:iace_problem:held{job="iace",alert="IaceSlowRatioUnhealthy"}
        for: 0s
        keep_firing_for: 0s
        labels:
          severity: 'warning'
          scope: 'plant'
          kpi: 'slow_ratio'
          alert: ''
          command: ''
          description: ''
          instance: ''
          to_do: ''
        annotations:
          summary: 'slow_ratio (requests that were slow) has mostly been above its healthy limit.'
          description: '{{ $labels.description }}'
          to_do: '{{ $labels.to_do }}'
          command: 'iace status'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceSlowRatioUnhealthy.md'
      - alert: IaceSlowRatioCritical
        expr: |-
          problem:iace_problem:held{job="iace",alert="IaceSlowRatioCritical"}
        for: 0s
        keep_firing_for: 0s
        labels:
          severity: 'critical'
          scope: 'plant'
          kpi: 'slow_ratio'
          alert: ''
          command: ''
          description: ''
          instance: ''
          to_do: ''
        annotations:
          summary: 'slow_ratio (requests that were slow) has mostly been above its critical limit.'
          description: '{{ $labels.description }}'
          to_do: '{{ $labels.to_do }}'
          command: 'iace status'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceSlowRatioCritical.md'
      - alert: IaceSessionsStuck
        expr: |-
          problem:iace_problem:held{job="iace",alert="IaceSessionsStuck"}
        for: 0s
        keep_firing_for: 0s
        labels:
          severity: 'critical'
          scope: 'controller'
          alert: ''
          command: ''
          description: ''
          instance: ''
          to_do: ''
        annotations:
          summary: 'Users stay with a bad server, and IACE does not move their sessions.'
          description: '{{ $labels.description }}'
          to_do: '{{ $labels.to_do }}'
          command: '{{ or $labels.command "iace status" }}'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceSessionsStuck.md'
      - alert: IaceRepairFailed
        expr: |-
          problem:iace_problem:held{job="iace",alert="IaceRepairFailed"}
        for: 0s
        keep_firing_for: 0s
        labels:
          severity: 'warning'
          scope: 'controller'
          alert: ''
          command: ''
          description: ''
          instance: ''
          to_do: ''
        annotations:
          summary: 'The repair of a bad server did not help, so it needs a person.'
          description: '{{ $labels.description }}'
          to_do: '{{ $labels.to_do }}'
          command: '{{ or $labels.command "iace status" }}'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceRepairFailed.md'
      - alert: IaceRepairProgramFailed
        expr: |-
          problem:iace_problem:held{job="iace",alert="IaceRepairProgramFailed"}
        for: 0s
        keep_firing_for: 0s
        labels:
          severity: 'warning'
          scope: 'controller'
          alert: ''
          command: ''
          description: ''
          instance: ''
          to_do: ''
        annotations:
          summary: 'A repair program is missing, is refused or fails, so IACE cannot rely on it.'
          description: '{{ $labels.description }}'
          to_do: '{{ $labels.to_do }}'
          command: '{{ or $labels.command "iace status" }}'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceRepairProgramFailed.md'
      - alert: IaceGravityWell
        expr: |-
          problem:iace_problem:held{job="iace",alert="IaceGravityWell"}
        for: 0s
        keep_firing_for: 0s
        labels:
          severity: 'warning'
          scope: 'plant'
          alert: ''
          command: ''
          description: ''
          instance: ''
          to_do: ''
        annotations:
          summary: 'A bad server is in service: it is far worse than its peers.'
          description: '{{ $labels.description }}'
          to_do: '{{ $labels.to_do }}'
          command: '{{ or $labels.command "iace status" }}'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceGravityWell.md'
      - alert: IaceNodeIsolated
        expr: |-
          problem:iace_problem:held{job="iace",alert="IaceNodeIsolated"}
        for: 0s
        keep_firing_for: 0s
        labels:
          severity: 'warning'
          scope: 'controller'
          alert: ''
          command: ''
          description: ''
          instance: ''
          to_do: ''
        annotations:
          summary: 'A server is out of service.'
          description: '{{ $labels.description }}'
          to_do: '{{ $labels.to_do }}'
          command: '{{ or $labels.command "iace status" }}'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceNodeIsolated.md'
      - alert: IaceNodeOutLong
        expr: |-
          problem:iace_problem:held{job="iace",alert="IaceNodeOutLong"}
        for: 0s
        keep_firing_for: 0s
        labels:
          severity: 'warning'
          scope: 'controller'
          alert: ''
          command: ''
          description: ''
          instance: ''
          to_do: ''
        annotations:
          summary: 'A server is out of service until a person acts, or for more than an hour.'
          description: '{{ $labels.description }}'
          to_do: '{{ $labels.to_do }}'
          command: '{{ or $labels.command "iace status" }}'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceNodeOutLong.md'
      - alert: IaceTrafficReduced
        expr: |-
          problem:iace_problem:held{job="iace",alert="IaceTrafficReduced"}
        for: 0s
        keep_firing_for: 0s
        labels:
          severity: 'warning'
          scope: 'controller'
          alert: ''
          command: ''
          description: ''
          instance: ''
          to_do: ''
        annotations:
          summary: 'A bad server gets only a part of its requests.'
          description: '{{ $labels.description }}'
          to_do: '{{ $labels.to_do }}'
          command: '{{ or $labels.command "iace status" }}'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceTrafficReduced.md'
      - alert: IaceCommonCause
        expr: |-
          problem:iace_problem:held{job="iace",alert="IaceCommonCause"}
        for: 0s
        keep_firing_for: 0s
        labels:
          severity: 'critical'
          scope: 'plant'
          alert: ''
          command: ''
          description: ''
          instance: ''
          to_do: ''
        annotations:
          summary: 'Several bad servers have something in common, such as a host, a zone or a version.'
          description: '{{ $labels.description }}'
          to_do: '{{ $labels.to_do }}'
          command: 'iace status'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceCommonCause.md'
      - alert: IaceCommonCauseContained
        expr: |-
          problem:iace_problem:held{job="iace",alert="IaceCommonCauseContained"}
        for: 0s
        keep_firing_for: 0s
        labels:
          severity: 'warning'
          scope: 'plant'
          alert: ''
          command: ''
          description: ''
          instance: ''
          to_do: ''
        annotations:
          summary: 'Several bad servers have something in common, but they are isolated or users are fine.'
          description: '{{ $labels.description }}'
          to_do: '{{ $labels.to_do }}'
          command: 'iace status'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceCommonCauseContained.md'
      - alert: IaceIsolationBlocked
        expr: |-
          problem:iace_problem:held{job="iace",alert="IaceIsolationBlocked"}
        for: 0s
        keep_firing_for: 0s
        labels:
          severity: 'critical'
          scope: 'controller'
          alert: ''
          command: ''
          description: ''
          instance: ''
          to_do: ''
        annotations:
          summary: 'A bad server stays in service while users are harmed, or while IACE cannot see whether they are.'
          description: '{{ $labels.description }}'
          to_do: '{{ $labels.to_do }}'
          command: '{{ or $labels.command "iace status" }}'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceIsolationBlocked.md'
      - alert: IaceApprovalWaiting
        expr: |-
          problem:iace_problem:held{job="iace",alert="IaceApprovalWaiting"}
        for: 0s
        keep_firing_for: 0s
        labels:
          severity: 'warning'
          scope: 'controller'
          alert: ''
          command: ''
          description: ''
          instance: ''
          to_do: ''
        annotations:
          summary: 'The isolation or repair of a bad server waits for approval.'
          description: '{{ $labels.description }}'
          to_do: '{{ $labels.to_do }}'
          command: '{{ or $labels.command "iace status" }}'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceApprovalWaiting.md'
      - alert: IaceOutage
        expr: |-
          problem:iace_problem:held{job="iace",alert="IaceOutage"}
        for: 0s
        keep_firing_for: 0s
        labels:
          severity: 'critical'
          scope: 'plant'
          alert: ''
          command: ''
          description: ''
          instance: ''
          to_do: ''
        annotations:
          summary: 'A failing or slow service: most of its servers are affected at the same time.'
          description: '{{ $labels.description }}'
          to_do: '{{ $labels.to_do }}'
          command: 'iace status'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceOutage.md'
      - alert: IaceReleaseFailing
        expr: |-
          problem:iace_problem:held{job="iace",alert="IaceReleaseFailing"}
        for: 0s
        keep_firing_for: 0s
        labels:
          severity: 'critical'
          scope: 'plant'
          alert: ''
          command: ''
          description: ''
          instance: ''
          to_do: ''
        annotations:
          summary: 'The servers that were started last fail more requests than the older ones.'
          description: '{{ $labels.description }}'
          to_do: '{{ $labels.to_do }}'
          command: 'iace status'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceReleaseFailing.md'
      # end
  - name: iace-kpi
    rules:
      # generated: kpis
      - alert: IaceCoherenceUnhealthy
        expr: |-
          iace_coherence_ratio{job="iace"}
          and ignoring (kpi, level) kpi_level:iace_kpi_breach:avg1m{job="iace",kpi="coherence",level="healthy"} > 0.5
        for: 30s
        keep_firing_for: 2m
        labels:
          severity: 'warning'
          scope: 'plant'
          kpi: 'coherence'
          incident: 'cluster'
        annotations:
          summary: 'coherence has mostly been below its healthy limit.'
          description: 'coherence is {{ $value | printf "%.3g" }} at {{ $labels.instance }} and was below its healthy limit for most of the last minute. The limit is the current one there, iace_kpi_limit{kpi="coherence",level="healthy"}: 0.9 unless configured otherwise.'
          command: 'iace explain IaceCoherenceUnhealthy'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceCoherenceUnhealthy.md'
      - alert: IaceCoherenceCritical
        expr: |-
          iace_coherence_ratio{job="iace"}
          and ignoring (kpi, level) kpi_level:iace_kpi_breach:avg1m{job="iace",kpi="coherence",level="critical"} > 0.5
        for: 30s
        keep_firing_for: 3m
        labels:
          severity: 'critical'
          scope: 'plant'
          kpi: 'coherence'
          incident: 'cluster'
        annotations:
          summary: 'coherence has mostly been below its critical limit.'
          description: 'coherence is {{ $value | printf "%.3g" }} at {{ $labels.instance }} and was below its critical limit for most of the last minute. The limit is the current one there, iace_kpi_limit{kpi="coherence",level="critical"}: 0.85 unless configured otherwise.'
          command: 'iace explain IaceCoherenceCritical'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceCoherenceCritical.md'
      - alert: IaceGasUnhealthy
        expr: |-
          iace_gas_ratio{job="iace"}
          and ignoring (kpi, level) kpi_level:iace_kpi_breach:avg1m{job="iace",kpi="gas",level="healthy"} > 0.5
        for: 30s
        keep_firing_for: 2m
        labels:
          severity: 'warning'
          scope: 'plant'
          kpi: 'gas'
          incident: 'cluster'
        annotations:
          summary: 'gas has mostly been below its healthy limit.'
          description: 'gas is {{ $value | printf "%.3g" }} at {{ $labels.instance }} and was below its healthy limit for most of the last minute. The limit is the current one there, iace_kpi_limit{kpi="gas",level="healthy"}: 0.95 unless configured otherwise.'
          command: 'iace explain IaceGasUnhealthy'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceGasUnhealthy.md'
      - alert: IaceGasCritical
        expr: |-
          iace_gas_ratio{job="iace"}
          and ignoring (kpi, level) kpi_level:iace_kpi_breach:avg1m{job="iace",kpi="gas",level="critical"} > 0.5
        for: 30s
        keep_firing_for: 3m
        labels:
          severity: 'critical'
          scope: 'plant'
          kpi: 'gas'
          incident: 'cluster'
        annotations:
          summary: 'gas has mostly been below its critical limit.'
          description: 'gas is {{ $value | printf "%.3g" }} at {{ $labels.instance }} and was below its critical limit for most of the last minute. The limit is the current one there, iace_kpi_limit{kpi="gas",level="critical"}: 0.9 unless configured otherwise.'
          command: 'iace explain IaceGasCritical'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceGasCritical.md'
      - alert: IaceRsiUnhealthy
        expr: |-
          iace_rsi_ratio{job="iace"}
          and ignoring (kpi, level) kpi_level:iace_kpi_breach:avg1m{job="iace",kpi="rsi",level="healthy"} > 0.5
        for: 30s
        keep_firing_for: 2m
        labels:
          severity: 'warning'
          scope: 'plant'
          kpi: 'rsi'
          incident: 'cluster'
        annotations:
          summary: 'rsi has mostly been below its healthy limit.'
          description: 'rsi is {{ $value | printf "%.3g" }} at {{ $labels.instance }} and was below its healthy limit for most of the last minute. The limit is the current one there, iace_kpi_limit{kpi="rsi",level="healthy"}: 0.65 unless configured otherwise.'
          command: 'iace explain IaceRsiUnhealthy'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceRsiUnhealthy.md'
      - alert: IaceActionCostUnhealthy
        expr: |-
          iace_action_cost_ratio{job="iace"}
          and ignoring (kpi, level) kpi_level:iace_kpi_breach:avg1m{job="iace",kpi="action_cost",level="healthy"} > 0.5
        for: 30s
        keep_firing_for: 2m
        labels:
          severity: 'warning'
          scope: 'plant'
          kpi: 'action_cost'
          incident: 'cluster'
        annotations:
          summary: 'action_cost has mostly been above its healthy limit.'
          description: 'action_cost is {{ $value | printf "%.3g" }} at {{ $labels.instance }} and was above its healthy limit for most of the last minute. The limit is the current one there, iace_kpi_limit{kpi="action_cost",level="healthy"}: 0.05 unless configured otherwise.'
          command: 'iace explain IaceActionCostUnhealthy'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceActionCostUnhealthy.md'
      - alert: IaceActionCostCritical
        expr: |-
          iace_action_cost_ratio{job="iace"}
          and ignoring (kpi, level) kpi_level:iace_kpi_breach:avg1m{job="iace",kpi="action_cost",level="critical"} > 0.5
        for: 30s
        keep_firing_for: 3m
        labels:
          severity: 'critical'
          scope: 'plant'
          kpi: 'action_cost'
          incident: 'cluster'
        annotations:
          summary: 'action_cost has mostly been above its critical limit.'
          description: 'action_cost is {{ $value | printf "%.3g" }} at {{ $labels.instance }} and was above its critical limit for most of the last minute. The limit is the current one there, iace_kpi_limit{kpi="action_cost",level="critical"}: 0.1 unless configured otherwise.'
          command: 'iace explain IaceActionCostCritical'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceActionCostCritical.md'
      - alert: IaceDeltaLambdaUnhealthy
        expr: |-
          iace_delta_lambda{job="iace"}
          and ignoring (kpi, level) kpi_level:iace_kpi_breach:avg1m{job="iace",kpi="delta_lambda",level="healthy"} > 0.5
        for: 30s
        keep_firing_for: 2m
        labels:
          severity: 'warning'
          scope: 'plant'
          kpi: 'delta_lambda'
          incident: 'cluster'
        annotations:
          summary: 'delta_lambda has mostly been above its healthy limit.'
          description: 'delta_lambda is {{ $value | printf "%.3g" }} 1/s at {{ $labels.instance }} and was above its healthy limit for most of the last minute. The limit is the current one there, iace_kpi_limit{kpi="delta_lambda",level="healthy"}: 0.01 1/s unless configured otherwise.'
          command: 'iace explain IaceDeltaLambdaUnhealthy'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceDeltaLambdaUnhealthy.md'
      - alert: IaceDeltaEntropyUnhealthy
        expr: |-
          iace_delta_entropy{job="iace"}
          and ignoring (kpi, level) kpi_level:iace_kpi_breach:avg1m{job="iace",kpi="delta_entropy",level="healthy"} > 0.5
        for: 30s
        keep_firing_for: 2m
        labels:
          severity: 'warning'
          scope: 'plant'
          kpi: 'delta_entropy'
          incident: 'cluster'
        annotations:
          summary: 'delta_entropy has mostly been above its healthy limit.'
          description: 'delta_entropy is {{ $value | printf "%.3g" }} nat at {{ $labels.instance }} and was above its healthy limit for most of the last minute. The limit is the current one there, iace_kpi_limit{kpi="delta_entropy",level="healthy"}: 0.002 nat unless configured otherwise.'
          command: 'iace explain IaceDeltaEntropyUnhealthy'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceDeltaEntropyUnhealthy.md'
      - alert: IaceKpiUnhealthy
        expr: |-
          iace_kpi_value{job="iace"}
          and ignoring (level) kpi_level:iace_kpi_breach:avg1m{job="iace",kpi!~"error_ratio|slow_ratio|coherence|gas|rsi|action_cost|delta_lambda|delta_entropy",level="healthy"} > 0.5
        for: 30s
        keep_firing_for: 2m
        labels:
          severity: 'warning'
          scope: 'plant'
          incident: 'cluster'
        annotations:
          summary: 'A KPI of your own has mostly been outside its healthy limit.'
          description: '{{ $labels.kpi }} is {{ $value | printf "%.3g" }} at {{ $labels.instance }} and was outside its healthy limit for most of the last minute.'
          command: 'iace explain IaceKpiUnhealthy'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceKpiUnhealthy.md'
      - alert: IaceKpiCritical
        expr: |-
          iace_kpi_value{job="iace"}
          and ignoring (level) kpi_level:iace_kpi_breach:avg1m{job="iace",kpi!~"error_ratio|slow_ratio|coherence|gas|rsi|action_cost|delta_lambda|delta_entropy",level="critical"} > 0.5
        for: 30s
        keep_firing_for: 3m
        labels:
          severity: 'critical'
          scope: 'plant'
          incident: 'cluster'
        annotations:
          summary: 'A KPI of your own has mostly been outside its critical limit.'
          description: '{{ $labels.kpi }} is {{ $value | printf "%.3g" }} at {{ $labels.instance }} and was outside its critical limit for most of the last minute.'
          command: 'iace explain IaceKpiCritical'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceKpiCritical.md'
      # end
  - name: iace-governance
    rules:
      - alert: IaceEvidenceMissing
        expr: |-
          instance:iace_unseen_nodes:avg1m{job="iace"} > 0.5
        for: 10m
        keep_firing_for: 2m
        labels:
          severity: 'warning'
          scope: 'plant'
        annotations:
          summary: 'There are no measurements of some servers.'
          description: 'On average {{ $value | printf "%.1f" }} servers in service at {{ $labels.instance }} gave no measurements during the last minute.'
          command: 'iace explain IaceEvidenceMissing'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceEvidenceMissing.md'
      # The controller reports no storm beside the page for the outage that has caused it.
      - alert: IaceStorm
        expr: |-
          iace_storm{job="iace"} and on (job, instance) iace_problem{job="iace",alert="IaceStorm"}
        for: 0s
        keep_firing_for: 30s
        labels:
          severity: 'critical'
          scope: 'controller'
        annotations:
          summary: 'Too many servers look bad at the same time, so none is isolated.'
          description: '{{ $labels.instance }} is in SAFE_MODE and isolates no server, because too many look bad at the same time.'
          command: 'iace explain IaceStorm'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceStorm.md'
      - alert: IaceHealingFailed
        expr: |-
          max without (parameter, outcome) (increase(iace_healing_trials_total{job="iace",outcome="rolled_back"}[30m])) >= 2.5
          unless max without (parameter, outcome) (increase(iace_healing_trials_total{job="iace",outcome="kept"}[30m])) >= 0.5
        for: 0s
        keep_firing_for: 5m
        labels:
          severity: 'warning'
          scope: 'plant'
          incident: 'cluster'
        annotations:
          summary: 'Trials have found no better parameters.'
          description: '{{ $labels.instance }} has rolled back three or more trials of one parameter within 30 minutes and kept none.'
          command: 'iace explain IaceHealingFailed'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceHealingFailed.md'
      - alert: IaceHealingExhausted
        expr: |-
          iace_healing_exhausted{job="iace"} == 1
        for: 30s
        keep_firing_for: 3m
        labels:
          severity: 'critical'
          scope: 'plant'
          incident: 'cluster'
        annotations:
          summary: 'Healing finds no setting that holds all limits; an operator must act.'
          description: '{{ $labels.instance }} holds the best setting that it knows.'
          command: 'iace explain IaceHealingExhausted'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceHealingExhausted.md'
      - alert: IaceRollbackFailed
        expr: |-
          max without (parameter, outcome) (increase(iace_healing_trials_total{job="iace",outcome="rollback_failed"}[10m])) > 0
        for: 0s
        keep_firing_for: 5m
        labels:
          severity: 'critical'
          scope: 'controller'
        annotations:
          summary: 'The parameters of a trial could not be rolled back.'
          description: '{{ $labels.instance }} could not restore the last good parameters, so the values of a trial may still apply.'
          command: 'iace explain IaceRollbackFailed'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceRollbackFailed.md'
      - alert: IaceProposalWaiting
        expr: |-
          max by (job, instance, plant, about) (iace_problem{job="iace",alert="IaceProposalWaiting"})
        for: 0s
        keep_firing_for: 1m
        labels:
          severity: 'warning'
          scope: 'controller'
        annotations:
          summary: 'A trial of parameters waits for approval.'
          description: '{{ $labels.instance }} waits for: iace proposals approve {{ $labels.about }} --reason TEXT'
          command: 'iace explain IaceProposalWaiting'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceProposalWaiting.md'
      - alert: IaceStepSilencedKpis
        expr: |-
          max by (job, instance, plant) (iace_problem{job="iace",alert="IaceStepSilencedKpis"})
        for: 0s
        keep_firing_for: 1m
        labels:
          severity: 'warning'
          scope: 'controller'
        annotations:
          summary: 'KPIs vanished after a step of a trial, and returned when IACE took it back.'
          description: '{{ $labels.instance }} has taken back a step after which KPIs vanished.'
          command: 'iace explain IaceStepSilencedKpis'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceStepSilencedKpis.md'
      - alert: IaceKpiUnknown
        expr: |-
          max by (job, instance, plant, about) (iace_problem{job="iace",alert="IaceKpiUnknown"})
        for: 0s
        keep_firing_for: 1m
        labels:
          severity: 'warning'
          scope: 'plant'
        annotations:
          summary: 'A KPI of your own cannot be read.'
          description: '{{ $labels.instance }} cannot read {{ $labels.about }}, so it verifies no trial.'
          command: 'iace explain IaceKpiUnknown'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceKpiUnknown.md'
  - name: iace-stores
    rules:
      - alert: IaceStoreBacklog
        expr: |-
          iace_store_buffered_points{job="iace"}
          > ignoring (outcome)
          increase(iace_store_points_total{job="iace",outcome="written"}[5m])
        for: 5m
        keep_firing_for: 5m
        labels:
          severity: 'warning'
          scope: 'store'
        annotations:
          summary: 'A telemetry store falls behind.'
          description: '{{ $value | printf "%.0f" }} points wait for {{ $labels.store }} at {{ $labels.instance }}: more than were written within the last 5 minutes.'
          command: 'iace explain IaceStoreBacklog'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceStoreBacklog.md'
      # Rejected points are excluded: an unknown KPI is NaN, which no store accepts, and nothing is lost.
      - alert: IaceStorePointsLost
        expr: |-
          increase(iace_store_points_total{job="iace",outcome="dropped"}[10m]) > 0
        for: 0s
        keep_firing_for: 5m
        labels:
          severity: 'warning'
          scope: 'store'
        annotations:
          summary: 'Telemetry was lost.'
          description: '{{ $value | printf "%.0f" }} points for {{ $labels.store }} at {{ $labels.instance }} were dropped within the last 10 minutes.'
          command: 'iace explain IaceStorePointsLost'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceStorePointsLost.md'
      - alert: IaceStorePointsRefused
        expr: |-
          increase(iace_store_refused_points_total{job="iace"}[10m]) > 0
        for: 0s
        keep_firing_for: 5m
        labels:
          severity: 'warning'
          scope: 'store'
        annotations:
          summary: 'A telemetry store refuses points permanently.'
          description: '{{ $labels.store }} refused {{ $value | printf "%.0f" }} points of {{ $labels.instance }} within the last 10 minutes: {{ $labels.reason }}.'
          command: 'iace explain IaceStorePointsRefused'
          runbook_url: 'http://{{ $labels.instance }}/runbooks/IaceStorePointsRefused.md'
  - name: iace-runs
    rules:
      # From 128 on, a run was stopped by a signal.
      - alert: IaceRunFailed
        expr: |-
          (iace_last_run_exit_code{job!="iace"} > 0) < 128
        for: 0s
        keep_firing_for: 1m
        labels:
          severity: 'warning'
          scope: 'run'
        annotations:
          summary: 'The latest run of a pipeline has failed.'
          description: 'The latest run {{ with $labels.plant }}on plant {{ . }}{{ else }}at {{ $labels.instance }}{{ end }} ended with exit code {{ $value }}.'
          command: 'iace explain IaceRunFailed'
          runbook_url: 'http://{{ with query `sort_desc(up{job="iace"})` }}{{ . | first | label "instance" }}{{ else }}127.0.0.1:8470{{ end }}/runbooks/IaceRunFailed.md'
