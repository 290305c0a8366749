# Expressions that alerts and dashboards share.
#
# Names have the form `level:metric:operations`: the labels that distinguish the series of one controller, the metric,
# and the operations applied to it. Limits of KPIs are never written here: rules compare with `iace_kpi_limit`, the
# current limits that the controller exports, so that its configuration applies to the alerts as well.
groups:
  - name: iace-kpi
    rules:
      # 1 if the KPI is outside its limit of that level, 0 if not; absent while the KPI is unknown. It is also 0 while a
      # KPI that measures change shows one by the controller itself.
      # generated: breaches
      - record: kpi_level:iace_kpi_breach:bool
        expr: |-
          iace_kpi_limit{job="iace",kpi="error_ratio"}
          < bool ignoring (kpi, level) group_left ()
          iace_error_ratio{job="iace"}
        labels:
          kpi: 'error_ratio'
      - record: kpi_level:iace_kpi_breach:bool
        expr: |-
          iace_kpi_limit{job="iace",kpi="slow_ratio"}
          < bool ignoring (kpi, level) group_left ()
          iace_slow_ratio{job="iace"}
        labels:
          kpi: 'slow_ratio'
      - record: kpi_level:iace_kpi_breach:bool
        expr: |-
          iace_kpi_limit{job="iace",kpi="coherence"}
          > bool ignoring (kpi, level) group_left ()
          iace_coherence_ratio{job="iace"}
        labels:
          kpi: 'coherence'
      - record: kpi_level:iace_kpi_breach:bool
        expr: |-
          iace_kpi_limit{job="iace",kpi="gas"}
          > bool ignoring (kpi, level) group_left ()
          iace_gas_ratio{job="iace"}
        labels:
          kpi: 'gas'
      - record: kpi_level:iace_kpi_breach:bool
        expr: |-
          0 * (iace_kpi_limit{job="iace",kpi="rsi"} and ignoring (level) iace_kpi_settling{job="iace"} == 1)
          or iace_kpi_limit{job="iace",kpi="rsi"}
          > bool ignoring (kpi, level) group_left ()
          iace_rsi_ratio{job="iace"}
        labels:
          kpi: 'rsi'
      - record: kpi_level:iace_kpi_breach:bool
        expr: |-
          iace_kpi_limit{job="iace",kpi="action_cost"}
          < bool ignoring (kpi, level) group_left ()
          iace_action_cost_ratio{job="iace"}
        labels:
          kpi: 'action_cost'
      - record: kpi_level:iace_kpi_breach:bool
        expr: |-
          0 * (iace_kpi_limit{job="iace",kpi="delta_lambda"} and ignoring (level) iace_kpi_settling{job="iace"} == 1)
          or iace_kpi_limit{job="iace",kpi="delta_lambda"}
          < bool ignoring (kpi, level) group_left ()
          iace_delta_lambda{job="iace"}
        labels:
          kpi: 'delta_lambda'
      - record: kpi_level:iace_kpi_breach:bool
        expr: |-
          0 * (iace_kpi_limit{job="iace",kpi="delta_entropy"} and ignoring (level) iace_kpi_settling{job="iace"} == 1)
          or iace_kpi_limit{job="iace",kpi="delta_entropy"}
          < bool ignoring (kpi, level) group_left ()
          iace_delta_entropy{job="iace"}
        labels:
          kpi: 'delta_entropy'
      - record: kpi_level:iace_kpi_breach:bool
        expr: |-
          iace_kpi_margin{job="iace",kpi!~"error_ratio|slow_ratio|coherence|gas|rsi|action_cost|delta_lambda|delta_entropy"} < bool 0
      # end
      - record: kpi_level:iace_kpi_breach:avg1m
        expr: |-
          avg_over_time(kpi_level:iace_kpi_breach:bool[1m])
  - name: iace-plant
    rules:
      - record: kpi_severity:iace_anomalies:increase5m
        expr: |-
          increase(iace_anomalies_total{job="iace"}[5m])
      # For users' own rules and dashboards.
      - record: instance:iace_gravity_wells:avg1m
        expr: |-
          avg_over_time(iace_gravity_wells{job="iace"}[1m])
      - record: service:iace_service_bad:avg1m
        expr: |-
          avg_over_time(iace_service_bad{job="iace"}[1m])
      - record: instance:iace_unseen_nodes:avg1m
        expr: |-
          avg_over_time(iace_unseen_nodes{job="iace"}[1m])
      # Where scrapes are rarer than the window, the latest one counts.
      - record: instance:iace_plant_up:avg30s
        expr: |-
          avg_over_time(iace_plant_up{job="iace"}[30s])
          or iace_plant_up{job="iace"}
  - name: iace-controller
    rules:
      # Without `plant` labels on the targets, all controllers of the job count as controllers of one plant.
      - record: plant:iace_leader:max
        expr: |-
          max by (job, plant) (iace_leader{job="iace"})
      # Prometheus renames a label `job` of the metric itself to `exported_job`.
      - record: instance:iace_ticks_missed_per_ticks:ratio_rate5m
        expr: |-
          sum without (exported_job) (rate(iace_ticks_missed_total{job="iace"}[5m]))
          * iace_tick_interval_seconds{job="iace"}
