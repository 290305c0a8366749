# The whole stack: `make stack`, docs/operation.md. The controller governs a reference cluster (qecs), and tells Prometheus and
# InfluxDB; Alertmanager and Grafana tell people. Secrets come from .env (see .env.example). Ports are published on
# loopback only. To govern a cluster of yours, change plant.url in deploy/compose/iace.toml.
# To remove the reference cluster then, run `docker compose down`, and delete `qecs` from `services` and `depends_on`.
# STACK_FILES, which `make stack` sets, is a folder with copies of the mounted files that the containers' users may read.
# The mount option `z` lets containers read a file under SELinux. CPU_LIMIT=0 in .env removes the limits on CPUs.

x-iace: &iace
  image: iace:4.1.0  # built by the service `tokens` alone, which the others wait for
  pull_policy: never

# Compose gives every container the proxy of ~/.docker/config.json, but the services must reach each other directly.
# These variables replace that file's `noProxy`, so `make stack` copies it to DOCKER_NO_PROXY in .env.
x-direct: &direct
  NO_PROXY: &hosts localhost,127.0.0.1,controller,controller-2,postgresql,qecs,prometheus,alertmanager,influxdb,grafana,${DOCKER_NO_PROXY:-}
  no_proxy: *hosts

# What every container has in common: nothing to write to but its volumes and a small /tmp, nothing to gain.
x-hardened: &hardened
  restart: unless-stopped
  init: true
  environment: *direct
  read_only: true
  tmpfs: ["/tmp:size=64m,mode=1777,nosuid,nodev,noexec"]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  pids_limit: 512
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "5"}

services:
  # Hands the tokens to those who need them, and ends.
  tokens:
    <<: [*hardened, *iace]
    build: .
    user: "10001:10001"
    restart: "no"
    entrypoint: ["python", "/etc/iace/tokens.py"]
    command: ["/run/iace/influxdb.token", "/run/iace-prometheus/iace.token"]
    environment:
      <<: *direct
      INFLUXDB_TOKEN: ${INFLUXDB_TOKEN:?is missing, see .env.example}
    healthcheck: {disable: true}
    volumes:
      - ${STACK_FILES-.}/deploy/compose/tokens.py:/etc/iace/tokens.py:ro,z
      - controller-data:/var/lib/iace
      - controller-token:/run/iace
      - prometheus-token:/run/iace-prometheus
    network_mode: none
    cpus: ${CPU_LIMIT:-1.0}
    mem_limit: 256m

  controller: &controller
    <<: [*hardened, *iace]
    user: "10001:10001"
    entrypoint: ["python", "/etc/iace/govern.py"]
    command: ["govern", "--config", "/etc/iace/iace.toml"]
    environment:
      <<: *direct
      OPENBLAS_NUM_THREADS: "1"  # `iace` sets this too, but govern.py imports numpy before that
      IACE_JOURNAL__URL: ${JOURNAL_URL:-}
    ports: ["127.0.0.1:8470:8470"]
    volumes:
      - ${STACK_FILES-.}/deploy/compose/govern.py:/etc/iace/govern.py:ro,z
      - ${STACK_FILES-.}/deploy/compose/iace.toml:/etc/iace/iace.toml:ro,z
      - controller-data:/var/lib/iace
      - controller-token:/run/iace:ro
    networks: [plant, metrics, telemetry, journal]
    depends_on:
      tokens: {condition: service_completed_successfully}
      qecs: {condition: service_healthy}
      influxdb: {condition: service_healthy}
    healthcheck:
      test: ["CMD", "python", "-c", "import urllib.request as u; u.build_opener(u.ProxyHandler({})).open('http://127.0.0.1:8470/livez', timeout=4)"]
      interval: 10s
      timeout: 5s
      retries: 3
      start_period: 30s
    stop_grace_period: 30s
    cpus: ${CPU_LIMIT:-1.0}
    mem_limit: 1g

  # Readmits the servers of a load balancer that a stopped controller has left drained.
  release:
    <<: [*hardened, *iace]
    user: "10001:10001"
    entrypoint: ["python", "/etc/iace/release.py"]
    command: ["/etc/iace/iace.toml", "/tmp/alive"]
    environment:
      <<: *direct
      IACE_JOURNAL__URL: ${JOURNAL_URL:-}
    volumes:
      - ${STACK_FILES-.}/deploy/compose/release.py:/etc/iace/release.py:ro,z
      - ${STACK_FILES-.}/deploy/compose/iace.toml:/etc/iace/iace.toml:ro,z
      - controller-data:/var/lib/iace
      - controller-token:/run/iace:ro
    networks: [balancer]
    depends_on:
      tokens: {condition: service_completed_successfully}
    healthcheck:
      test: ["CMD", "python", "-c", "import os, time; assert time.time() - os.stat('/tmp/alive').st_mtime < 300"]
      interval: 60s
      timeout: 5s
      retries: 3
      start_period: 30s
    cpus: ${CPU_LIMIT:-0.5}
    mem_limit: 256m

  # With the profile `pair` and JOURNAL_URL: a second controller, which takes over when the first is gone, and the
  # journal that both share. Whoever reaches the journal may write to it, hence a network for itself and its controllers.
  controller-2:
    <<: *controller
    profiles: [pair]
    ports: ["127.0.0.1:8471:8470"]
    volumes:
      - ${STACK_FILES-.}/deploy/compose/govern.py:/etc/iace/govern.py:ro,z
      - ${STACK_FILES-.}/deploy/compose/iace.toml:/etc/iace/iace.toml:ro,z
      - controller-2-data:/var/lib/iace
      - controller-token:/run/iace:ro

  postgresql:
    <<: *hardened
    image: postgres:15.18
    profiles: [pair]
    user: "999:999"
    tmpfs:
      - /tmp:size=64m,mode=1777,nosuid,nodev,noexec
      - /run/postgresql:size=1m,mode=1777,nosuid,nodev,noexec
    environment:
      <<: *direct
      POSTGRES_USER: iace
      POSTGRES_HOST_AUTH_METHOD: trust
    volumes:
      - postgresql-data:/var/lib/postgresql/data
    networks: [journal]
    healthcheck:
      test: ["CMD", "pg_isready", "--host=127.0.0.1", "--username=iace"]
      interval: 10s
      timeout: 5s
      retries: 3
      start_period: 60s
    stop_grace_period: 30s
    cpus: ${CPU_LIMIT:-1.0}
    mem_limit: 512m

  # The reference cluster. Whoever reaches it may do anything to it, hence a network for itself and its governor.
  qecs:
    <<: [*hardened, *iace]
    user: "10001:10001"
    command: ["qecs", "serve", "--host", "0.0.0.0", "--nodes", "50", "--data-dir", "/var/lib/qecs", "--allow-faults"]
    ports: ["127.0.0.1:8600:8600"]
    volumes:
      - ${STACK_FILES-.}/deploy/compose/fail_node.py:/etc/iace/fail_node.py:ro,z
      - qecs-data:/var/lib/qecs
    networks: [plant]
    depends_on:
      tokens: {condition: service_completed_successfully}
    healthcheck:
      test: ["CMD", "python", "-c", "import urllib.request as u; u.build_opener(u.ProxyHandler({})).open('http://127.0.0.1:8600/livez', timeout=4)"]
      interval: 10s
      timeout: 5s
      retries: 3
      start_period: 30s
    cpus: ${CPU_LIMIT:-1.0}
    mem_limit: 512m

  prometheus:
    <<: *hardened
    image: prom/prometheus:v3.13.3
    user: "65534:65534"
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=30d
      - --web.external-url=http://127.0.0.1:9090  # for the links in alerts
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ${STACK_FILES-.}/deploy/compose/prometheus.yml:/etc/prometheus/prometheus.yml:ro,z
      - ${STACK_FILES-.}/prometheus/rules:/etc/prometheus/rules:ro,z
      - ${STACK_FILES-.}/prometheus/compose-targets:/etc/prometheus/targets:ro,z
      - prometheus-token:/etc/prometheus/tokens:ro
      - prometheus-data:/prometheus
    networks: [metrics, alerts, dashboards]
    depends_on:
      controller: {condition: service_healthy}
      alertmanager: {condition: service_healthy}
    healthcheck:
      test: ["CMD", "promtool", "query", "instant", "http://127.0.0.1:9090", "vector(1)"]
      interval: 10s
      timeout: 5s
      retries: 3
      start_period: 60s
    cpus: ${CPU_LIMIT:-1.0}
    mem_limit: 1g

  alertmanager:
    <<: *hardened
    image: prom/alertmanager:v0.34.1
    user: "65534:65534"
    command:
      - --config.file=/etc/alertmanager/alertmanager.yml
      - --storage.path=/alertmanager
      - --cluster.listen-address=
      - --web.external-url=http://127.0.0.1:9093
    ports: ["127.0.0.1:9093:9093"]
    volumes:
      - ${STACK_FILES-.}/prometheus/alertmanager.yml:/etc/alertmanager/alertmanager.yml:ro,z
      - alertmanager-data:/alertmanager
    networks: [alerts]
    healthcheck:
      test: ["CMD", "amtool", "--alertmanager.url=http://127.0.0.1:9093", "cluster", "show"]
      interval: 10s
      timeout: 5s
      retries: 3
      start_period: 30s
    cpus: ${CPU_LIMIT:-0.5}
    mem_limit: 256m

  influxdb:
    <<: *hardened
    image: influxdb:2.7.12
    user: "1000:1000"
    environment:
      <<: *direct
      DOCKER_INFLUXDB_INIT_MODE: setup
      DOCKER_INFLUXDB_INIT_USERNAME: iace
      DOCKER_INFLUXDB_INIT_PASSWORD: ${INFLUXDB_PASSWORD:?is missing, see .env.example}
      DOCKER_INFLUXDB_INIT_ADMIN_TOKEN: ${INFLUXDB_TOKEN:?is missing, see .env.example}
      DOCKER_INFLUXDB_INIT_ORG: iace
      DOCKER_INFLUXDB_INIT_BUCKET: iace
      DOCKER_INFLUXDB_INIT_RETENTION: 30d
      INFLUXD_REPORTING_DISABLED: "true"
    ports: ["127.0.0.1:8086:8086"]
    volumes:
      - influxdb-data:/var/lib/influxdb2
      - influxdb-config:/etc/influxdb2
    networks: [telemetry, history]
    healthcheck:
      test: ["CMD", "curl", "-fsS", "-o", "/dev/null", "http://127.0.0.1:8086/health"]
      interval: 10s
      timeout: 5s
      retries: 3
      start_period: 60s
    stop_grace_period: 30s
    cpus: ${CPU_LIMIT:-1.0}
    mem_limit: 2g

  # Gives Grafana a token that may only read, and ends.
  grafana-token:
    <<: [*hardened, *iace]
    user: "10001:10001"
    restart: "no"
    entrypoint: ["python", "/etc/iace/grafana_token.py"]
    command: ["http://influxdb:8086", "iace", "/run/iace-grafana/influxdb.token"]
    environment:
      <<: *direct
      INFLUXDB_TOKEN: ${INFLUXDB_TOKEN:?is missing, see .env.example}
    healthcheck: {disable: true}
    volumes:
      - ${STACK_FILES-.}/deploy/compose/grafana_token.py:/etc/iace/grafana_token.py:ro,z
      - grafana-token:/run/iace-grafana
    networks: [history]
    depends_on:
      tokens: {condition: service_completed_successfully}
      influxdb: {condition: service_healthy}
    cpus: ${CPU_LIMIT:-0.5}
    mem_limit: 256m

  grafana:
    <<: *hardened
    image: grafana/grafana:13.2.3
    user: "472:0"
    environment:
      <<: *direct
      PROMETHEUS_URL: http://prometheus:9090
      INFLUXDB_URL: http://influxdb:8086
      INFLUXDB_DATABASE: iace
      GF_SECURITY_ADMIN_PASSWORD: ${GRAFANA_PASSWORD:?is missing, see .env.example}
      GF_USERS_ALLOW_SIGN_UP: "false"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /var/lib/grafana/dashboards/overview.json
      GF_LOG_MODE: console
      # The data sources stay those of the image: Grafana would stop one to update it, and cannot write to its root.
      GF_PLUGINS_PREINSTALL_DISABLED: "true"
      GF_PLUGINS_PREINSTALL_AUTO_UPDATE: "false"
      # Nothing is told to anybody outside.
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_ANALYTICS_CHECK_FOR_PLUGIN_UPDATES: "false"
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ${STACK_FILES-.}/grafana/provisioning/dashboards:/etc/grafana/provisioning/dashboards:ro,z
      - ${STACK_FILES-.}/deploy/compose/datasources:/etc/grafana/provisioning/datasources:ro,z
      - ${STACK_FILES-.}/grafana/dashboards:/var/lib/grafana/dashboards:ro,z
      - ${STACK_FILES-.}/docs/runbooks:/usr/share/grafana/public/runbooks:ro,z
      - grafana-token:/run/iace-grafana:ro
      - grafana-data:/var/lib/grafana
    networks: [history, dashboards]
    depends_on:
      prometheus: {condition: service_healthy}
      grafana-token: {condition: service_completed_successfully}
    healthcheck:
      # BusyBox's wget ignores no_proxy.
      test: ["CMD", "wget", "-q", "-Y", "off", "-O", "/dev/null", "http://127.0.0.1:3000/api/health"]
      interval: 10s
      timeout: 5s
      retries: 3
      start_period: 60s
    cpus: ${CPU_LIMIT:-1.0}
    mem_limit: 1g

# Who may reach whom: a network for each two that talk.
networks:
  plant:
  balancer:
  metrics:
  alerts:
  telemetry:
  history:
  dashboards:
  journal:

volumes:
  controller-data:
  controller-2-data:
  controller-token:
  qecs-data:
  prometheus-data:
  prometheus-token:
  alertmanager-data:
  influxdb-data:
  influxdb-config:
  grafana-data:
  grafana-token:
  postgresql-data:
