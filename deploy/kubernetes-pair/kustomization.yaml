# `kubectl apply -k deploy/kubernetes-pair` runs two controllers that share a journal, of which one leads:
# docs/operation.md. The PostgreSQL is yours; the Secret has the password of its user:
#   kubectl --namespace shop create secret generic iace-journal --from-literal 'pgpass=*:*:*:*:PASSWORD'
# A changed one counts from the next connection on.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../kubernetes
patches:
  - target: {kind: Deployment, name: iace}
    patch: |-
      - {op: replace, path: /spec/replicas, value: 2}
      - {op: replace, path: /spec/strategy/type, value: RollingUpdate}
      - op: add
        path: /spec/template/spec/containers/0/env
        value:
          - {name: IACE_JOURNAL__URL, value: host=postgresql dbname=iace user=iace}
          - {name: IACE_JOURNAL__NAME, value: shop} # of the governed pods: others may use the same database
          - {name: IACE_STORE__SIZE_MAX_MIB, value: "1200"} # the kubelet evicts a pod whose emptyDir is over its limit
          - {name: PGPASSFILE, value: /run/secrets/iace-journal/pgpass}
      - op: add
        path: /spec/template/spec/containers/0/volumeMounts/3
        value: {name: journal, mountPath: /run/secrets/iace-journal, readOnly: true}
      - {op: add, path: /spec/template/spec/volumes/3, value: {name: journal, secret: {secretName: iace-journal}}}
      # Each has a directory of its own, which may be lost: what has to last is in the journal.
      - {op: replace, path: /spec/template/spec/volumes/1, value: {name: data, emptyDir: {sizeLimit: 2Gi}}}
      - op: add
        path: /spec/template/spec/topologySpreadConstraints
        value:
          - maxSkew: 1
            topologyKey: kubernetes.io/hostname
            whenUnsatisfiable: ScheduleAnyway
            labelSelector:
              matchLabels:
                app.kubernetes.io/name: iace
  - target: {kind: PersistentVolumeClaim, name: iace}
    patch: |-
      apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: iace
      $patch: delete
