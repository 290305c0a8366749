# Two jobs for GitLab CI, to be copied to .gitlab-ci.yml beside your iace.toml.
# docs/ci.md says which variables they need.
# If a daemon already governs the cluster, the run changes nothing, unless you add --take-over.
# Two runs on one machine at the same time each need their own --report and --data-dir.
stages: [check, govern]
default:
  image: python:3.14-bookworm
  before_script:
    - git clone --quiet --depth 1 --branch "$GOVERNOR_REF" "$GOVERNOR_REPOSITORY" iace
    - pip install -c iace/constraints.txt ./iace
configuration:
  stage: check
  script:
    - iace config check --config iace.toml
    - iace run --config iace.toml --plant embedded --scenario byzantine-node --report reports
cluster:
  stage: govern
  timeout: 30m
  resource_group: iace-cluster # each job continues the ledger's audit where the one before has left it
  cache: {key: iace-audit, paths: [.iace/ledgers/], when: always} # always, or repeating a failed job would end its findings
  script:
    - if [ -n "$ACCEPT_REASON" ]; then iace ledger accept --reason "$ACCEPT_REASON"; fi
    - iace run --config iace.toml --plant http --url "$PLANT_URL" --allow-probes --report reports --pushgateway "$PUSHGATEWAY_URL"
  artifacts: {when: always, expire_in: 30 days, paths: [reports/], reports: {junit: reports/junit.xml}}
