# Members of one etcd cluster: two in us-east and one in us-west. Replace OWN_CLUSTER and OWN_REPLICAS.
apiVersion: v1
kind: Service
metadata: {name: etcd}
spec:
  clusterIP: None
  # Members are ready only once they have found each other.
  publishNotReadyAddresses: true
  selector: {app: etcd}
  ports: [{name: client, port: 2379}, {name: peer, port: 2380}]
---
apiVersion: multicluster.x-k8s.io/v1beta1
kind: ServiceExport
metadata: {name: etcd}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: etcd}
spec:
  serviceName: etcd
  replicas: OWN_REPLICAS
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: etcd}}
  template:
    metadata: {labels: {app: etcd}}
    spec:
      terminationGracePeriodSeconds: 5
      containers:
        - name: db
          image: databases:1
          command: [etcd]
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: ZONE, value: etcd.$(NAMESPACE).svc.clusterset.local}
            - {name: ETCD_NAME, value: $(POD).OWN_CLUSTER}
            - {name: ETCD_DATA_DIR, value: /data/member}
            - {name: ETCD_LISTEN_CLIENT_URLS, value: "http://0.0.0.0:2379"}
            - {name: ETCD_LISTEN_PEER_URLS, value: "http://0.0.0.0:2380"}
            - {name: ETCD_ADVERTISE_CLIENT_URLS, value: "http://$(ETCD_NAME).$(ZONE):2379"}
            - {name: ETCD_INITIAL_ADVERTISE_PEER_URLS, value: "http://$(ETCD_NAME).$(ZONE):2380"}
            - name: ETCD_INITIAL_CLUSTER
              value: "etcd-0.us-east=http://etcd-0.us-east.$(ZONE):2380,\
                etcd-1.us-east=http://etcd-1.us-east.$(ZONE):2380,\
                etcd-0.us-west=http://etcd-0.us-west.$(ZONE):2380"
          readinessProbe: {httpGet: {path: /health, port: 2379}, periodSeconds: 3, timeoutSeconds: 3}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - {metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
