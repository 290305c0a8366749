image: iace:2.2.0 # the registry to which you have pushed what the Dockerfile builds

# The namespace whose Services are governed; with "" all namespaces are. Each Service opts in by a label:
#   kubectl label service NAME iace.dev/govern=yes
# Before you change it, readmit the isolated pods: iace release --all
namespace: ""

# How a pod is isolated: with `replace` its Deployment starts another one, see docs/balancers/kubernetes.md.
isolate: replace

# With the namespace of your ingress controller, IACE follows its access log: see docs/logs.md. That is enough to
# judge the pods behind it. To do without Prometheus, set `prometheus` to "", and remove the signals from `config`.
ingress:
  namespace: ""
  selector: app.kubernetes.io/name=ingress-nginx,app.kubernetes.io/component=controller

prometheus: http://prometheus-operated.monitoring:9090

# How often the pods are scraped, in seconds.
interval: 15

# The signals, as `iace init --prometheus URL --pods NAMESPACE` proposes them for all your Services; and other settings.
config: |
  [fleet.signals.errors]
  bad = 'http_requests_total{code=~"5.."}'
  of = 'http_requests_total'
  # Without response times, a small Service may keep a bad pod: see docs/capacity.md.
  # [fleet.signals.slow]
  # histogram = 'http_request_duration_seconds'

# Holds IACE to labels and marks of pods, as a Role knows no fields. Left out before Kubernetes 1.30, which lacks it.
policy: true

storage: 2Gi # for the journal

resources:
  requests: {cpu: 100m, memory: 256Mi}
  limits: {memory: 1Gi}
