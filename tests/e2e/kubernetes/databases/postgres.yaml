# One PostgreSQL primary for all clusters, and a standby in each other one. Replace OWN_ROLE by primary or standby.
apiVersion: v1
kind: Service
metadata:
  name: postgres
  annotations: {isthmus.dev/close-connections: "true"}
spec:
  selector: {app: postgres, role: primary}
  ports: [{name: postgresql, port: 5432}]
---
apiVersion: multicluster.x-k8s.io/v1beta1
kind: ServiceExport
metadata: {name: postgres}
---
apiVersion: v1
kind: Pod
metadata: {name: postgres, labels: {app: postgres, role: OWN_ROLE}}
spec:
  securityContext: {runAsUser: 65534}
  terminationGracePeriodSeconds: 1
  containers:
    - name: db
      image: databases:1
      env:
        - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
        - {name: PRIMARY, value: postgres.$(NAMESPACE).svc.clusterset.local}
        - {name: PGDATA, value: /tmp/data}
        - {name: PGUSER, value: postgres}
      command:
        - sh
        - -c
        - |
          if test OWN_ROLE = primary; then
            initdb --no-sync --username postgres
            # For tests only: every client is trusted.
            for database in all replication; do echo "host $database all all trust"; done >>$PGDATA/pg_hba.conf
          else
            until pg_basebackup --host $PRIMARY --pgdata $PGDATA --write-recovery-conf --checkpoint fast --no-sync; do sleep 1; done
          fi
          exec postgres --listen_addresses='*' --fsync=off --wal_keep_size=256MB
      readinessProbe: {tcpSocket: {port: 5432}, periodSeconds: 2}
