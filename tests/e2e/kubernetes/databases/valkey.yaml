# Valkey with a Sentinel beside each server. The first primary is valkey-0 of us-east. Replace OWN_CLUSTER and OWN_REPLICAS.
apiVersion: v1
kind: Service
metadata: {name: valkey}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: valkey}
  ports: [{name: tcp-valkey, port: 6379}, {name: tcp-sentinel, port: 26379}]
---
apiVersion: multicluster.x-k8s.io/v1beta1
kind: ServiceExport
metadata: {name: valkey}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: valkey}
spec:
  serviceName: valkey
  replicas: OWN_REPLICAS
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: valkey}}
  template:
    metadata: {labels: {app: valkey}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: db
          image: databases:1
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: OWN, value: $(POD).OWN_CLUSTER.valkey.$(NAMESPACE).svc.clusterset.local}
            - {name: FIRST, value: valkey-0.us-east.valkey.$(NAMESPACE).svc.clusterset.local}
          command:
            - sh
            - -c
            - |
              for name in $OWN $FIRST; do
                until getent hosts $name; do sleep 1; done
              done
              # Addresses differ between clusters, so every member announces its name.
              printf 'protected-mode no\nreplica-announce-ip %s\n' $OWN >/tmp/server.conf
              test $OWN = $FIRST || echo "replicaof $FIRST 6379" >>/tmp/server.conf
              cat >/tmp/sentinel.conf <<END
              protected-mode no
              sentinel resolve-hostnames yes
              sentinel announce-hostnames yes
              sentinel announce-ip $OWN
              sentinel monitor main $FIRST 6379 2
              sentinel down-after-milliseconds main 8000
              sentinel failover-timeout main 20000
              END
              cd /tmp
              valkey-server server.conf &
              exec valkey-server sentinel.conf --sentinel
