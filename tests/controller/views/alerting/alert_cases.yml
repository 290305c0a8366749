# Situations for promtool, by alert: series with a sample every 2 s, in its notation ("0x5" is six zeros, "_x5" five gaps),
# and the times of evaluation, all with the same result. The alert fires if there is a `text`, its description, with the
# `labels` of the series. Series and labels without a job are those of the controller one:8470.

IaceEvidenceMissing:
  - situation: not-scraped
    series:
      'iace_unseen_nodes{plant="shop"}': '0x30 2x600'
    at: [13m]
    labels: {plant: shop}
    text: 'On average 2.0 servers in service at one:8470 gave no measurements during the last minute.'
  - situation: one-restarts
    series:
      'iace_unseen_nodes{plant="shop"}': '0x30 1x60 0x400'
    at: [3m, 13m]

IaceCoherenceUnhealthy:
  - situation: configured-stricter
    series:
      iace_coherence_ratio: '0.94x60'
      'iace_kpi_limit{kpi="coherence",level="healthy"}': '0.95x300'
    at: [2m]
    labels: {}
    text: >-
      coherence is 0.94 at one:8470 and was below its healthy limit for most of the last minute. The limit is
      the current one there, iace_kpi_limit{kpi="coherence",level="healthy"}: 0.9 unless configured otherwise.
  - situation: configured-laxer
    series:
      iace_coherence_ratio: '0.86x60'
      'iace_kpi_limit{kpi="coherence",level="healthy"}': '0.8x300'
    at: [2m]
  - situation: well-for-two-minutes
    series:
      iace_coherence_ratio: '0.86x60 0.96x140'
      'iace_kpi_limit{kpi="coherence",level="healthy"}': '0.9x300'
    at: [5m]
  - situation: well-again-for-one-minute
    series:
      iace_coherence_ratio: '0.86x60 0.96x60'
      'iace_kpi_limit{kpi="coherence",level="healthy"}': '0.9x300'
    at: [3m]
    labels: {}
    text: >-
      coherence is 0.96 at one:8470 and was below its healthy limit for most of the last minute. The limit is
      the current one there, iace_kpi_limit{kpi="coherence",level="healthy"}: 0.9 unless configured otherwise.

IaceControllerAbsent:
  - situation: gone
    series:
      iace_build_info: '1x10 stale'
      'iace_build_info{job="other"}': '1x60'
    at: [1m]
    labels: {job: iace}
    text: 'No target of job iace exports a controller''s metrics.'
  - situation: gone-at-one-plant
    series:
      'up{plant="east"}': '1x10 0x60'
      'up{job="iace",instance="two:8470",plant="west"}': '1x60'
      'iace_build_info{job="iace",instance="two:8470",plant="west"}': '1x60'
    at: [1m]
    labels: {job: iace, plant: east}
    host: 'two:8470'
    text: 'No target of job iace at plant east exports a controller''s metrics.'
  - situation: gone-altogether
    series:
      up: '1x10 0x60'
      iace_build_info: '1x10 stale'
    at: [1m]
    labels: {job: iace}
    text: 'No target of job iace exports a controller''s metrics.'
  - situation: gone-with-its-plant
    series:
      'up{plant="east"}': '1x10 0x60'
      'iace_build_info{plant="east"}': '1x10 stale'
    at: [1m]
    labels: {job: iace, plant: east}
    text: 'No target of job iace at plant east exports a controller''s metrics.'
  - situation: one-of-two-gone
    series:
      iace_build_info: '1x10 stale'
      'iace_build_info{job="iace",instance="two:8470"}': '1x60'
    at: [1m]
  - situation: restarted
    series:
      iace_build_info: '1x10 stale _x8 1x30'
    at: [30s, 1m]

IaceNoLeader:
  - situation: two-on-standby
    series:
      'iace_leader{plant="east"}': '0x60'
      'iace_leader{job="iace",instance="two:8470",plant="east"}': '1x10 0x60'
    at: [1m]
    labels: {job: iace, plant: east}
    text: 'None of the controllers of job iace at plant east holds the lease.'
  - situation: taken-over
    series:
      iace_leader: '1x10 0x60'
      'iace_leader{job="iace",instance="two:8470"}': '0x18 1x60'
    at: [30s, 1m]

IaceTwoLeaders:
  - situation: one-cut-off-from-the-journal
    series:
      'iace_leader{plant="east"}': '1x90'
      'iace_leader{job="iace",instance="two:8470",plant="east"}': '0x20 1x70'
    at: [2m]
    labels: {job: iace, plant: east}
    text: '2 controllers of job iace at plant east believe that they lead.'
  - situation: halted-and-replaced
    series:
      iace_leader: '1x10 _x20 1x4 0x60'
      'iace_leader{job="iace",instance="two:8470"}': '0x18 1x80'
    at: [1m, 1m10s, 2m]
  - situation: of-two-plants
    series:
      'iace_leader{plant="east"}': '1x90'
      'iace_leader{job="iace",instance="two:8470",plant="west"}': '1x90'
    at: [2m]

IaceNoStandby:
  - situation: gone
    series:
      iace_journal_shared: '1x300'
      'iace_journal_shared{job="iace",instance="two:8470"}': '1x30 stale'
    at: [7m]
    labels: {job: iace}
    text: 'Only one controller of job iace answers, although its journal can be shared.'
  - situation: restarted
    series:
      iace_journal_shared: '1x300'
      'iace_journal_shared{job="iace",instance="two:8470"}': '1x30 stale _x100 1x170'
    at: [3m, 6m, 9m]
  - situation: journal-of-its-own
    series:
      iace_journal_shared: '0x300'
    at: [7m]

IaceLeadershipLost:
  - situation: taken-over
    series:
      iace_leader: '1x30 0x60'
      'iace_leader{job="iace",instance="two:8470"}': '0x30 1x60'
    at: [1m20s]
    labels: {}
    text: 'one:8470 was leading within the last 10 minutes and may no longer act.'
  - situation: standby
    series:
      iace_leader: '1x90'
      'iace_leader{job="iace",instance="two:8470"}': '0x90'
    at: [2m]
  - situation: for-a-moment
    series:
      iace_leader: '1x30 0x1 1x60'
    at: [1m4s, 1m20s]
  - situation: long-ago
    series:
      iace_leader: '1x10 0x500'
    at: [12m]

IaceJournalFailed:
  - situation: disk-full
    series:
      iace_journal_failures_total: '0x30 2x30'
    at: [1m10s]
    labels: {}
    text: 'The journal of one:8470 could not store 2 decisions within the last 10 minutes.'
  - situation: database-is-back
    series:
      iace_journal_failures_total: '0x30 2x200'
      iace_journal_shared: '1x230'
      iace_leader: '1x30 0x5 1x200'
    at: [5m]
  - situation: long-ago
    series:
      iace_journal_failures_total: '0x2 2x800'
    at: [15m]

IaceTicksMissed:
  - situation: every-tenth
    series:
      'iace_ticks_missed_total{exported_job="tick"}': '0+0.2x300'
      iace_tick_interval_seconds: '1x300'
    at: [9m]
    labels: {}
    text: 'one:8470 has missed 10% of its scheduled ticks over the last 5 minutes.'
  - situation: every-thirtieth
    series:
      'iace_ticks_missed_total{exported_job="tick"}': '0+0.2x300'
      iace_tick_interval_seconds: '0.3x300'
    at: [6m, 9m]
  - situation: one-halt-of-30-s
    series:
      'iace_ticks_missed_total{exported_job="tick"}': '0x30 30x300'
      iace_tick_interval_seconds: '1x300'
    at: [2m, 5m, 7m]

IaceSafeMode:
  - situation: held
    series:
      iace_safe_mode: '0x10 1x30'
    at: [1m]
    labels: {}
    text: 'one:8470 is in SAFE_MODE.'
  - situation: the-failed-check-has-paged
    series:
      iace_safe_mode: '0x10 1x30'
      iace_safe_mode_by_check: '0x10 1x30'
    at: [1m]
  - situation: a-storm-has-its-own-alert
    series:
      iace_safe_mode: '0x10 1x30'
      iace_storm: '0x10 1x30'
    at: [1m]
  - situation: left-at-once
    series:
      iace_safe_mode: '0x10 1x3 0x30'
    at: [26s, 40s]

IacePlantDown:
  - situation: silent
    series:
      iace_plant_up: '1x30 0x30'
    at: [1m50s]
    labels: {}
    text: 'one:8470 has got no measurements for 30 seconds, or keeps losing them.'
  - situation: between-two-absences
    series:
      iace_plant_up: '1x9 0x20 1x120 0x20'
      'iace_problem{alert="IacePlantDown"}': '_x25 1x150'
    at: [1m10s, 4m, 5m30s]
    labels: {}
    text: 'one:8470 has got no measurements for 30 seconds, or keeps losing them.'
  - situation: a-lost-call-now-and-then
    series:
      iace_plant_up: '1x30 0x4 1x9 0x4 1x30'
    at: [1m10s, 1m38s]
  - situation: before-the-first-answer
    series:
      iace_plant_up: '0x2 1x30'
    at: [4s, 8s, 20s]

IaceObservationStale:
  - situation: frozen
    series:
      iace_observation_age_seconds: '0+2x60'
      iace_tick_interval_seconds: '1x60'
    at: [46s]
    labels: {}
    text: 'The latest observation of one:8470 is 46s old, more than ten times the interval between its ticks.'
  - situation: the-plant-is-down
    series:
      iace_observation_age_seconds: '0+2x60'
      iace_tick_interval_seconds: '1x60'
      iace_plant_up: '0x60'
    at: [30s]
  - situation: slow-by-configuration
    series:
      iace_observation_age_seconds: '0+2x60'
      iace_tick_interval_seconds: '60x60'
    at: [2m]
  - situation: a-gap-of-20-s
    series:
      iace_observation_age_seconds: '0+2x10 0x30'
      iace_tick_interval_seconds: '1x60'
    at: [20s, 30s]

IaceAnomaly:
  - situation: began
    series:
      'iace_anomalies_total{kpi="rsi",severity="warning"}': '0x30 2x30'
    at: [1m10s]
    labels: {kpi: rsi}
    text: 'rsi at one:8470: 2 anomalies began within the last 5 minutes.'
  - situation: of-a-fleet
    series:
      'iace_anomalies_total{kpi="error_ratio",severity="warning"}': '0x30 2x30'
      'iace_service_servers{service="shop"}': '8x60'
    at: [1m10s]
  - situation: of-a-fleet-whose-controller-is-down
    series:
      'iace_anomalies_total{kpi="error_ratio",severity="warning"}': '0x30 2x30 stale'
      'iace_service_servers{service="shop"}': '8x61 stale'
    at: [3m]
  - situation: after-the-end-of-the-alert-that-silenced-it
    series:
      'iace_anomalies_total{kpi="rsi",severity="warning"}': '0x30 2x200'
      iace_rsi_ratio: '0.9x30 0.5x40 0.9x160'
      'iace_kpi_limit{kpi="rsi",level="healthy"}': '0.65x230'
    at: [5m, 6m, 7m]
  - situation: critical-ones-have-their-own
    series:
      'iace_anomalies_total{kpi="rsi",severity="warning"}': '3x60'
      'iace_anomalies_total{kpi="rsi",severity="critical"}': '0x30 1x30'
    at: [1m10s]

IaceAnomalyCritical:
  - situation: began
    series:
      'iace_anomalies_total{kpi="gas",severity="critical"}': '0x30 1x30'
    at: [1m10s]
    labels: {kpi: gas}
    text: 'gas at one:8470: 1 critical anomalies began within the last 5 minutes.'
  - situation: only-warnings
    series:
      'iace_anomalies_total{kpi="gas",severity="critical"}': '1x60'
      'iace_anomalies_total{kpi="gas",severity="warning"}': '0x30 1x30'
    at: [1m10s]

IaceStorm:
  - situation: storm
    series:
      iace_storm: '0x5 1x5'
      'iace_problem{alert="IaceStorm"}': '_x5 1x5'
    at: [14s]
    labels: {}
    text: 'one:8470 is in SAFE_MODE and isolates no server, because too many look bad at the same time.'
  - situation: the-outage-has-the-page
    series:
      iace_storm: '1x60'
      'iace_problem{alert="IaceOutage"}': '1x60'
    at: [1m]
  - situation: calm
    series:
      iace_storm: '0x30'
      iace_safe_mode: '1x30'
    at: [1m]

IaceProposalWaiting:
  - situation: waits
    series:
      'iace_problem{alert="IaceProposalWaiting",about="p-1",to_do="Approve it"}': '1x10'
    at: [14s]
    labels: {about: p-1}
    text: 'one:8470 waits for: iace proposals approve p-1 --reason TEXT'
  - situation: approved
    series:
      'iace_problem{alert="IaceProposalWaiting",about="p-1"}': '1x10 stale'
    at: [2m]

IaceStepSilencedKpis:
  - situation: taken-back
    series:
      'iace_problem{alert="IaceStepSilencedKpis",to_do="Read its log"}': '1x10'
    at: [14s]
    labels: {}
    text: 'one:8470 has taken back a step after which KPIs vanished.'
  - situation: another-problem
    series:
      'iace_problem{alert="IacePlantDown"}': '1x60'
    at: [1m]

IaceKpiUnknown:
  - situation: unknown
    series:
      'iace_problem{alert="IaceKpiUnknown",about="wait_ms",to_do="Publish it"}': '1x10'
    at: [14s]
    labels: {about: wait_ms}
    text: 'one:8470 cannot read wait_ms, so it verifies no trial.'
  - situation: another-problem
    series:
      'iace_problem{alert="IacePlantDown"}': '1x60'
    at: [1m]

IaceSourceMissing:
  - situation: Prometheus does not answer
    series:
      iace_sources_missing: '1x100'
    at: [6m]
    labels: {}
    text: 'one:8470 gets no measurements from 1 of its sources.'
  - situation: a restart of Prometheus
    series:
      iace_sources_missing: '1x20 0x80'
    at: [2m, 6m]

IaceHealingFailed:
  - situation: three-trials-rolled-back
    series:
      'iace_healing_trials_total{parameter="lambda1",outcome="rolled_back"}': '0x30 1x30 2x30 3x30'
      'iace_healing_trials_total{parameter="lambda2",outcome="rolled_back"}': '0x30 1x90'
      'iace_healing_trials_total{parameter="lambda1",outcome="kept"}': '0x120'
    at: [4m]
    labels: {}
    text: 'one:8470 has rolled back three or more trials of one parameter within 30 minutes and kept none.'
  - situation: one-was-kept
    series:
      'iace_healing_trials_total{parameter="lambda1",outcome="rolled_back"}': '0x30 1x30 2x30 3x30'
      'iace_healing_trials_total{parameter="lambda2",outcome="kept"}': '0x60 1x60'
    at: [4m]
  - situation: only-two-trials
    series:
      'iace_healing_trials_total{parameter="lambda1",outcome="rolled_back"}': '0x30 1x30 2x60'
    at: [4m]

IaceLimitForecast:
  - situation: gas-drifts
    series:
      'iace_kpi_breach_forecast_seconds{kpi="gas"}': '240x30'
      'iace_kpi_breach_earliest_seconds{kpi="gas"}': '120x30'
      'iace_kpi_breach_latest_seconds{kpi="gas"}': '480x30'
    at: [14s, 1m]
    labels: {kpi: gas}
    text: 'gas at one:8470 will break its limit in 2m 0s to 8m 0s.'
  - situation: an-older-controller-has-no-range
    series:
      'iace_kpi_breach_forecast_seconds{kpi="gas"}': '240x30'
    at: [14s, 1m]
    labels: {kpi: gas}
    text: 'gas at one:8470 will break its limit in about 4m 0s.'
  - situation: nothing-drifts
    series:
      iace_kpi_forecasts: '0x30'
    at: [40s]
  - situation: the-drift-has-ended
    series:
      'iace_kpi_breach_forecast_seconds{kpi="gas"}': '240x10 stale'
    at: [1m50s]

IaceHealingExhausted:
  - situation: given-up
    series:
      iace_healing_exhausted: '0x5 1x30'
    at: [44s, 1m]
    labels: {}
    text: 'one:8470 holds the best setting that it knows.'
  - situation: not-yet
    series:
      iace_healing_exhausted: '0x30'
    at: [40s]
  - situation: tries-again
    series:
      iace_healing_exhausted: '1x10 0x60'
    at: [1m50s]

IaceDeltaLambdaUnhealthy:
  - situation: own-trial
    series:
      iace_delta_lambda: '0.001x30 0.05x50 0.001x60'
      'iace_kpi_settling{kpi="delta_lambda"}': '0x30 1x60 0x50'
      'iace_kpi_limit{kpi="delta_lambda",level="healthy"}': '0.01x300'
    at: [2m10s, 2m40s, 3m30s]
  - situation: outlasts-own-trial
    series:
      iace_delta_lambda: '0.001x30 0.05x150'
      'iace_kpi_settling{kpi="delta_lambda"}': '0x30 1x60 0x90'
      'iace_kpi_limit{kpi="delta_lambda",level="healthy"}': '0.01x300'
    at: [4m20s]
    labels: {}
    text: >-
      delta_lambda is 0.05 1/s at one:8470 and was above its healthy limit for most of the last minute. The limit is
      the current one there, iace_kpi_limit{kpi="delta_lambda",level="healthy"}: 0.01 1/s unless configured otherwise.

IaceLedgerDamaged:
  - situation: forked
    series:
      iace_ledger_damaged: '0x30 1x30'
    at: [1m10s]
    labels: {}
    text: 'one:8470 has found a fork, a changed block, wrong sums, wash trades, or a wrong answer to a probe.'
  - situation: not-audited
    series:
      iace_ledger_damaged: '0x10 stale _x60'
    at: [10s, 1m10s]

IaceClusterCheckFailed:
  - situation: module-offline
    series:
      'iace_check_failed{check="plant.modules"}': '0x30 1x30'
    at: [1m10s]
    labels: {check: plant.modules}
    text: 'The cluster of one:8470 has failed the check plant.modules.'
  - situation: ledger
    series:
      'iace_check_failed{check="plant.modules"}': '0x60'
      'iace_check_failed{check="ledger.fork"}': '0x30 1x30'
    at: [1m10s]

IaceRollbackFailed:
  - situation: failed
    series:
      'iace_healing_trials_total{parameter="lambda1",outcome="rollback_failed"}': '0x30 1x30'
      'iace_healing_trials_total{parameter="lambda2",outcome="rollback_failed"}': '0x30 1x30'
    at: [1m10s]
    labels: {}
    text: 'one:8470 could not restore the last good parameters, so the values of a trial may still apply.'
  - situation: rolled-back
    series:
      'iace_healing_trials_total{parameter="lambda1",outcome="rolled_back"}': '0x30 1x30'
      'iace_healing_trials_total{parameter="lambda1",outcome="rollback_failed"}': '0x60'
    at: [1m10s]
  - situation: long-ago
    series:
      'iace_healing_trials_total{parameter="lambda1",outcome="rollback_failed"}': '0x2 1x600'
    at: [17m]

IaceControllerRestarting:
  - situation: every-minute
    series:
      iace_epoch: '1x29 2x29 3x29 4x29 5x29 6x29'
    at: [5m30s]
    labels: {}
    text: 'one:8470 has started or reconnected 5 times within the last 30 minutes.'
  - situation: every-seven-minutes
    series:
      iace_epoch: '1x209 2x209 3x209 4x209 5x209'
    at: [28m30s]
    labels: {}
    text: 'one:8470 has started or reconnected 4 times within the last 30 minutes.'
  - situation: a-standby-every-minute
    series:
      'iace_epoch{job="iace",instance="two:8470"}': '0x180'
      'iace_start_time_seconds{job="iace",instance="two:8470"}': '100x24 _x4 200x24 _x4 300x24 _x4 400x24 _x4 500x24 _x4 600x24 _x4'
    at: [5m30s]
    labels: {job: iace, instance: 'two:8470'}
    text: 'two:8470 has started or reconnected 5 times within the last 30 minutes.'
  - situation: an-upgrade
    series:
      iace_epoch: '1x29 2x29 3x90'
    at: [4m]

IaceNobodyJudged:
  - situation: between-crashes
    series:
      iace_nodes_judged: '0x60 _x30 0x60 _x30 0x60 _x30 0x60 _x30'
    at: [10m30s]
    labels: {}
    text: 'one:8470 has no evidence of any server that is in service.'
  - situation: a-quiet-night
    series:
      iace_nodes_judged: '6x90 0x20 stale _x900'
    at: [12m, 30m]
  - situation: a-start
    series:
      iace_nodes_judged: '0x240 5x90 0x240'
    at: [20m]

IaceConfigRefused:
  - situation: refused
    series:
      iace_config_refused: '0x5 1x30'
    at: [30s]
    labels: {}
    text: 'one:8470 has refused to reload its configuration.'
  - situation: right-again
    series:
      iace_config_refused: '1x5 0x60'
    at: [1m50s]

IaceDiskFull:
  - situation: below-the-reserve
    series:
      iace_disk_free_bytes: '1073741824x30 104857600x30'
      iace_disk_free_min_bytes: '134217728x60'
    at: [1m10s]
    labels: {}
    text: 'one:8470 has 100MiB left for its decisions.'
  - situation: unknown
    series:
      iace_disk_free_min_bytes: '134217728x60'
    at: [1m10s]

IaceDiskFilling:
  - situation: above-the-reserve
    series:
      iace_disk_free_bytes: '268435456x60'
      iace_disk_free_min_bytes: '134217728x60'
    at: [1m10s]
    labels: {}
    text: 'one:8470 has 256MiB left, and soon stores no telemetry.'
  - situation: full-already
    series:
      iace_disk_free_bytes: '104857600x60'
      iace_disk_free_min_bytes: '134217728x60'
    at: [1m10s]

IaceStoreBacklog:
  - situation: nothing-is-written
    series:
      'iace_store_buffered_points{store="influxdb"}': '0+100x300'
      'iace_store_points_total{store="influxdb",outcome="written"}': '900x300'
    at: [6m]
    labels: {store: influxdb}
    text: '18000 points wait for influxdb at one:8470: more than were written within the last 5 minutes.'
  - situation: written-every-200-s
    series:
      'iace_store_buffered_points{store="sqlite"}': '0+100x99 0+100x99 0+100x99'
      'iace_store_points_total{store="sqlite",outcome="written"}': '0x99 10000x99 20000x99'
    at: [3m, 6m30s, 9m50s]

IaceStorePointsLost:
  - situation: dropped
    series:
      'iace_store_points_total{store="influxdb",outcome="dropped"}': '0x30 500x30'
      'iace_store_points_total{store="influxdb",outcome="written"}': '0+9x60'
    at: [1m10s]
    labels: {store: influxdb, outcome: dropped}
    text: '500 points for influxdb at one:8470 were dropped within the last 10 minutes.'
  - situation: unknown-values-rejected
    series:
      'iace_store_points_total{store="influxdb",outcome="rejected"}': '0+2x60'
      'iace_store_points_total{store="influxdb",outcome="dropped"}': '7x60'
      'iace_store_points_total{store="influxdb",outcome="written"}': '0+9x60'
    at: [1m10s]
  - situation: long-ago
    series:
      'iace_store_points_total{store="influxdb",outcome="dropped"}': '0x2 500x600'
    at: [17m]

IaceStorePointsRefused:
  - situation: another-type
    series:
      'iace_store_refused_points_total{store="influxdb",reason="type"}': '0x30 12x30'
      'iace_store_refused_points_total{store="influxdb",reason="other"}': '0x60'
    at: [1m10s]
    labels: {store: influxdb, reason: type}
    text: 'influxdb refused 12 points of one:8470 within the last 10 minutes: type.'
  - situation: long-ago
    series:
      'iace_store_refused_points_total{store="influxdb",reason="type"}': '0x2 500x600'
    at: [17m]

IaceRunFailed:
  - situation: pushed
    series:
      'iace_last_run_exit_code{job="iace_run",plant="embedded"}': '20x5'
    at: [10s]
    labels: {job: iace_run, plant: embedded}
    text: 'The latest run on plant embedded ended with exit code 20.'
  - situation: from-a-textfile
    series:
      'iace_last_run_exit_code{job="node",instance="ci:9100"}': '51x5'
    at: [10s]
    labels: {job: node, instance: 'ci:9100'}
    text: 'The latest run at ci:9100 ended with exit code 51.'
  - situation: passed-or-stopped
    series:
      'iace_last_run_exit_code{job="iace_run",plant="a"}': '0x5'
      'iace_last_run_exit_code{job="iace_run",plant="b"}': '130x5'
      iace_last_run_exit_code: '60x5'
    at: [10s]
