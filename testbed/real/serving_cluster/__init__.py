"""A Kubernetes cluster whose pods really serve, in a network namespace of its own.

etcd, the API server, the controllers, the scheduler, Helm, Traefik, Prometheus and IACE are real. There are no
containers, no kube-proxy, and nothing enforces network policies.

| module | job |
|---|---|
| `cluster.py` | starts it, and installs IACE and applications |
| `kubelet.py` | runs the scheduled pods, and serves their logs |
| `traffic.py` | the servers in the pods, and their users |
| `situations.py` | faults for the audit of what users got |
| `manual.py` | follows the manual's page |
"""
