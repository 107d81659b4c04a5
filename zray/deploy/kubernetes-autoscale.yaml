# Workers that come and go with the work, in addition to the cluster of kubernetes.yaml.
#
#   kubectl apply -f kubernetes.yaml -f kubernetes-autoscale.yaml
#
# zray computes the number of workers, and the HorizontalPodAutoscaler applies it. Prometheus must
# scrape the pod zray-autoscaler, and an adapter must offer zray_autoscaler_wanted_nodes as an
# external metric. The image needs prometheus-client. See docs/operate/deploy.md.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: zray-worker
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: StatefulSet, name: zray-worker}
  minReplicas: 1
  maxReplicas: 20
  metrics:
    - type: External
      external:
        metric:
          name: zray_autoscaler_wanted_nodes
          selector:
            matchLabels: {NodeType: default}
        target: {type: AverageValue, averageValue: "1"}  # One pod for each wanted node.
  # The controller skips changes of up to 10 %. The gauge steps over that tolerance to scale up.
  behavior:
    scaleDown: {stabilizationWindowSeconds: 0}  # --idle is that window already.
---
# A StatefulSet shrinks from its highest ordinal, so zray can keep the pods that have actors.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: zray-worker
spec:
  serviceName: zray
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: zray, role: worker}
  template:
    metadata:
      labels: {app: zray, role: worker}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 330
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: node
          image: zray:latest
          command:
            - sh
            - -euc
            - |
              # zray reads keys only from a private directory.
              install -d -m 0700 /tmp/keys
              install -m 0600 /run/secrets/zray/keys.json /tmp/keys/
              exec zray-node start --ephemeral --num-cpus 2 --keys /tmp/keys --dir /tmp/node \
                --join zray-0.zray:6380,zray-1.zray:6380,zray-2.zray:6380 \
                --labels "zray.io/node-type=default,zray.io/launch=$POD_NAME"
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          lifecycle:
            preStop:
              exec:
                command: [zray-node, drain, self, --dir, /tmp/node, --timeout, "300", --force]
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            readOnlyRootFilesystem: true
          resources:
            requests: {cpu: "2", memory: 4Gi}
            limits: {cpu: "2", memory: 4Gi}
          volumeMounts:
            - {name: secret, mountPath: /run/secrets/zray, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: tmp
          emptyDir: {}
        - name: secret
          secret: {secretName: zray-keys, defaultMode: 0440}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: zray-autoscaler
spec:
  replicas: 1
  strategy: {type: Recreate}  # A cluster refuses a second autoscaler.
  selector:
    matchLabels: {app: zray, role: autoscaler}
  template:
    metadata:
      labels: {app: zray, role: autoscaler}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "6391"}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: autoscaler
          image: zray:latest
          command:
            - sh
            - -euc
            - |
              install -d -m 0700 /tmp/keys
              install -m 0600 /run/secrets/zray/keys.json /tmp/keys/
              # The label tells the cluster that this node's files end with the pod.
              zray-node start --num-cpus 0 --keys /tmp/keys --dir /tmp/node \
                --join zray-0.zray:6380,zray-1.zray:6380,zray-2.zray:6380 \
                --labels zray.io/ephemeral=true
              exec zray-node autoscale --dir /tmp/node --provider kubernetes --state-dir /tmp/state \
                --min 1 --max 20 --num-cpus 2 --idle 60 --metrics "[::]:6391"
          lifecycle:
            preStop:  # The node is not the container's first process, so it gets no SIGTERM.
              exec:
                command: [zray-node, stop, --dir, /tmp/node]
          ports:
            - {name: metrics, containerPort: 6391}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            readOnlyRootFilesystem: true
          resources:
            requests: {cpu: 200m, memory: 1Gi}
            limits: {memory: 1Gi}
          volumeMounts:
            - {name: secret, mountPath: /run/secrets/zray, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: tmp
          emptyDir: {}
        - name: secret
          secret: {secretName: zray-keys, defaultMode: 0440}
---
# The policy of kubernetes.yaml admits only nodes. This one opens the port of the metrics.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: zray-autoscaler
spec:
  podSelector:
    matchLabels: {app: zray, role: autoscaler}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: metrics}]
