image: iace:4.1.0 # the registry to which you have pushed what the Dockerfile builds
imagePullPolicy: ""
imagePullSecrets: [] # such as [{name: registry}]

# The namespace whose Services are governed; with "" all namespaces are. Each Service opts in by a label:
#   kubectl label service NAME iace.dev/govern=yes
# Before you change it, readmit the isolated pods: iace release --all
namespace: ""

# Lets IACE evict the bad pod of a Deployment, which cannot be undone. Otherwise it takes a pod out by a label, which
# the pod and its Service need first: see docs/balancers/kubernetes.md.
evict: null # true or false
isolate: null # `replace` or `label`. Not set: `replace` with `evict: true`, and otherwise `label`

# Permits IACE to cordon a bad node. It asks first, unless config.isolation.cordon_mode is `act`.
cordon: false

# IACE finds your gateway in its namespace, and follows its access log.
ingress:
  enabled: null # not set: true without Prometheus, or with a namespace
  namespace: "" # required for the log. IACE may read the logs of all pods there, and of no others
  selector: "" # of its pods in that namespace, for a gateway that IACE does not know

# For judging pods by their own metrics. Without signals in `config`, IACE reads http_requests_total{code=~"5.."}.
# Not set: http://prometheus-operated.monitoring:9090 if `config` has signals or a program, and otherwise none.
prometheus: null
interval: 15 # how often the pods are scraped, in seconds

# Any settings of docs/configuration.md, merged over those that the values above imply. This may also be the text of a
# TOML file, such as the one that `iace init` proposes. Before Helm 3.17, that text can only add tables.
# With `plant.kind: program`, the release heals a program instead of governing pods: see docs/healing/recipes.md.
config:
#  plant:
#    token_file: /etc/iace-secrets/prometheus/token
#  fleet:
#    log:
#      trusted_proxies: [10.0.0.0/8]

secrets: [] # names of Secrets with tokens; each key becomes the file /etc/iace-secrets/NAME/KEY
env: []

# Restricts which fields of pods and nodes IACE may change. Left out before Kubernetes 1.30, which lacks such policies.
policy: true

storage: 2Gi # for the journal
storageClass: "" # "" for the cluster's default, "-" for none

resources:
  requests: {cpu: 100m, memory: 256Mi}
  limits: {memory: 1Gi}

nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
podLabels: {}
podAnnotations: {}
