# Two jobs for GitHub Actions, to be copied to .github/workflows/governance.yml beside your iace.toml.
# docs/ci.md says which variables they need.
# If a daemon already governs the cluster, the run changes nothing, unless you add --take-over.
# Two runs on one machine at the same time each need their own --report and --data-dir.
name: governance
on:
  push:
  schedule: [{cron: "17 3 * * *"}]
  workflow_dispatch: {inputs: {accept_reason: {description: "Why the ledger's findings may end"}}}
permissions: {contents: read}
jobs:
  configuration:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v7
      - uses: actions/checkout@v7
        with:
          repository: ${{ vars.GOVERNOR_REPOSITORY }}
          ref: ${{ vars.GOVERNOR_REF }}
          token: ${{ secrets.GOVERNOR_TOKEN || github.token }} # the job's own token reads no other private repository
          persist-credentials: false
          path: iace
      - {uses: actions/setup-python@v7, with: {python-version: "3.14"}}
      - {name: Install, run: pip install -c iace/constraints.txt ./iace}
      - {name: "Is the configuration valid?", run: iace config check --config iace.toml}
      - name: Does it isolate a node that lies?
        run: iace run --config iace.toml --plant embedded --scenario byzantine-node --report reports
  cluster:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    concurrency: iace-cluster # each job continues the ledger's audit where the one before has left it
    env:
      PLANT_URL: ${{ vars.PLANT_URL }}
      PUSHGATEWAY_URL: ${{ vars.PUSHGATEWAY_URL }}
      ACCEPT_REASON: ${{ inputs.accept_reason }}
    steps:
      - uses: actions/checkout@v7
      - uses: actions/checkout@v7
        with:
          repository: ${{ vars.GOVERNOR_REPOSITORY }}
          ref: ${{ vars.GOVERNOR_REF }}
          token: ${{ secrets.GOVERNOR_TOKEN || github.token }} # the job's own token reads no other private repository
          persist-credentials: false
          path: iace
      - {uses: actions/setup-python@v7, with: {python-version: "3.14"}}
      - {name: Install, run: pip install -c iace/constraints.txt ./iace}
      - name: Restore the audit
        id: audit
        uses: actions/cache/restore@v6
        with: {path: .iace/ledgers/, key: "iace-audit-${{ github.run_id }}-${{ github.run_attempt }}", restore-keys: iace-audit-}
      - name: Accept findings
        run: if [ -n "$ACCEPT_REASON" ]; then iace ledger accept --reason "$ACCEPT_REASON"; fi
      - name: Govern
        run: | # with exec, since a cancelled job signals only the first process of a step
          exec iace run --config iace.toml --plant http --url "$PLANT_URL" --allow-probes --report reports \
            --pushgateway "$PUSHGATEWAY_URL"
      - name: Keep the audit
        if: always() # or repeating a failed job would end its findings
        uses: actions/cache/save@v6
        with: {path: .iace/ledgers/, key: "${{ steps.audit.outputs.cache-primary-key }}"}
      - {name: Say why, if: always(), run: cat reports/report.md >>"$GITHUB_STEP_SUMMARY"}
      - name: Show the checks
        if: always()
        uses: mikepenz/action-junit-report@v6
        with: {report_paths: reports/junit.xml, annotate_only: true} # a check of its own needs the right to write
      - {name: Keep the report, if: always(), uses: actions/upload-artifact@v7, with: {name: iace-report, path: reports/}}
