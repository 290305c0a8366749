# A job for GitLab CI that deploys a new version to a few servers, judges it, and goes on or back.
# Copy it to .gitlab-ci.yml. docs/ci.md says which variables and which deploy.sh it needs.
deploy:
  image: python:3.14-bookworm
  timeout: 60m
  resource_group: deploy # two new versions at the same time cannot be told apart
  environment: production # so that GitLab refuses to deploy an older commit after a newer one; see docs/ci.md
  rules: [{if: $CI_COMMIT_BRANCH == $CI_DEFAULT_BRANCH}]
  variables:
    VERSION: $CI_COMMIT_SHA
    RUNNER_SCRIPT_TIMEOUT: 40m # less than the job, or else a job that times out would not go back
    RUNNER_AFTER_SCRIPT_TIMEOUT: 15m
  before_script:
    - git clone --quiet --depth 1 --branch "$GOVERNOR_REF" "$GOVERNOR_REPOSITORY" iace
    - pip install -c iace/constraints.txt ./iace
  script:
    - touch deployment-begun
    - ./deploy.sh canary "$VERSION"
    - iace canary $CANARY_OPTIONS --new "${CANARY_SERVERS:-version=$VERSION}" --report reports
    - ./deploy.sh all "$VERSION"
  after_script:
    - if [ "$CI_JOB_STATUS" != success ] && [ -f deployment-begun ]; then ./deploy.sh back "$VERSION"; fi
  artifacts: {when: always, expire_in: 30 days, paths: [reports/], reports: {junit: reports/junit.xml}}
