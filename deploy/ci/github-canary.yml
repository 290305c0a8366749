# A job for GitHub Actions that deploys a new version to a few servers, judges it, and goes on or back.
# Copy it to .github/workflows/deploy.yml. docs/ci.md says which variables and which deploy.sh it needs.
# A self-hosted runner other than Ubuntu needs its own `python3.14`, with venv.
name: deploy
on: {push: {branches: [main]}}
permissions: {contents: read}
concurrency: deploy # two new versions at the same time cannot be told apart
jobs:
  deploy:
    runs-on: self-hosted # which reaches your Prometheus or HAProxy
    timeout-minutes: 60
    env:
      VERSION: ${{ github.sha }}
      CANARY_OPTIONS: ${{ vars.CANARY_OPTIONS }}
      CANARY_SERVERS: ${{ vars.CANARY_SERVERS }}
    steps:
      - uses: actions/checkout@v7
      - uses: actions/checkout@v7
        with:
          repository: ${{ vars.GOVERNOR_REPOSITORY }}
          ref: ${{ vars.GOVERNOR_REF }}
          token: ${{ secrets.GOVERNOR_TOKEN || github.token }} # the job's own token reads no other private repository
          persist-credentials: false
          path: iace
      - uses: actions/setup-python@v7
        with: {python-version: "3.14"}
        continue-on-error: true # it has no builds for systems such as Debian, where the runner's own Python is used
      - name: Make an environment
        run: python3.14 -m venv --clear "$RUNNER_TEMP/iace" && echo "$RUNNER_TEMP/iace/bin" >>"$GITHUB_PATH"
      - {name: Install, run: pip install -c iace/constraints.txt ./iace}
      - {id: canary, name: Deploy to a few servers, run: ./deploy.sh canary "$VERSION"}
      - name: May it go on?
        timeout-minutes: 30 # more than --within, and less than the job, so that there is time to go back
        run: iace canary $CANARY_OPTIONS --new "${CANARY_SERVERS:-version=$VERSION}" --report reports
      - {name: Deploy to all servers, run: ./deploy.sh all "$VERSION"}
      - name: Go back
        if: (failure() || cancelled()) && steps.canary.outcome != 'skipped'
        run: ./deploy.sh back "$VERSION"
      - name: Say why
        if: always()
        run: if [ -f reports/canary.md ]; then cat reports/canary.md >>"$GITHUB_STEP_SUMMARY"; fi
      - {name: Keep the report, if: always(), uses: actions/upload-artifact@v7, with: {name: iace-canary, path: reports/}}
