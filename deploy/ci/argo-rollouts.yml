# A metric for Argo Rollouts that compares the pods of a new version with the stable ones; docs/ci.md shows its step.
# Set your image of IACE and your Prometheus. Any exit code but 0 fails the analysis, and Argo aborts the rollout.
apiVersion: argoproj.io/v1alpha1
kind: AnalysisTemplate
metadata:
  name: iace-canary
spec:
  args:
    - {name: new-hash}
    - {name: old-hash}
    - {name: prometheus, value: "http://prometheus-operated.monitoring:9090"}
    - {name: within, value: 15m}
  metrics:
    - name: iace-canary
      provider:
        job:
          spec:
            backoffLimit: 0 # a second attempt would be a second chance for a bad version
            activeDeadlineSeconds: 1800 # more than `within`; a job that hangs must not hold up the rollout for ever
            template:
              metadata: # the sidecar of a mesh would keep the job running after the verdict
                labels: {sidecar.istio.io/inject: "false"}
                annotations: {linkerd.io/inject: disabled}
              spec:
                restartPolicy: Never
                automountServiceAccountToken: false
                securityContext: {runAsNonRoot: true, runAsUser: 10001, seccompProfile: {type: RuntimeDefault}}
                containers:
                  - name: iace
                    image: iace
                    args:
                      - canary
                      - --prometheus={{args.prometheus}}
                      - --new=*-{{args.new-hash}}-*
                      - --old=*-{{args.old-hash}}-*
                      - --within={{args.within}}
                    resources: {requests: {cpu: 50m, memory: 128Mi}, limits: {memory: 512Mi}}
                    securityContext:
                      allowPrivilegeEscalation: false
                      readOnlyRootFilesystem: true
                      capabilities: {drop: [ALL]}
