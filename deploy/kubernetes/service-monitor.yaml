# Lets the Prometheus Operator scrape the controller's metrics, with a viewer's token in the Secret `iace-prometheus`:
#   kubectl create secret generic iace-prometheus --from-literal token="$(
#     kubectl exec deployment/iace -- iace token create prometheus --role viewer)"
# Both belong in IACE's namespace. After `helm install governor`, the Deployment is called `governor`.
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: iace
  labels:
    release: kube-prometheus-stack # that chart selects only monitors with the name of its own release
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: iace
  endpoints:
    - port: api
      path: /metrics
      authorization:
        credentials:
          name: iace-prometheus
          key: token
      interval: 2s
      relabelings:
        # The rules need this job. The Operator would name it after the Service.
        - {action: replace, targetLabel: job, replacement: iace}
        # The controllers behind one Service govern one system, and only one of them may lead.
        - {action: replace, targetLabel: plant, sourceLabels: [namespace, service], separator: /}
        # The Operator's `service` would hide that of the governed services. With `pod`, a takeover would change alerts.
        - {action: labeldrop, regex: service|pod}
