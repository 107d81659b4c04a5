# A zray cluster in Kubernetes: pod zray-0 is the head, the others join it.
#
#   zray-node keygen --dir keys
#   kubectl create secret generic zray-keys --from-file=keys.json=keys/keys.json
#   kubectl apply -f scripts/deploy/kubernetes.yaml
#   kubectl scale statefulset zray --replicas 8
#
# The Secret is created separately, so that no key ends up in a repository. Change the image to one
# that has zray and your programs' dependencies. The sidecar container needs Kubernetes 1.29 or
# newer. See docs/how-to/deploy-kubernetes.md.
apiVersion: v1
kind: Service
metadata:
  name: zray
  labels: {app: zray}
spec:
  clusterIP: None  # Headless: each pod gets a DNS name, such as zray-0.zray.
  # Nodes must be able to find each other before they are ready.
  publishNotReadyAddresses: true
  selector: {app: zray}
  ports:
    - {name: control, port: 6380, targetPort: control}
---
# Nodes always authenticate each other. This policy also keeps other pods away from all their ports,
# including the bulk port, whose number is chosen at random.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: zray
spec:
  podSelector:
    matchLabels: {app: zray}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app: zray}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: zray
  labels: {app: zray}
spec:
  serviceName: zray
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: zray}
  template:
    metadata:
      labels: {app: zray}
    spec:
      # zray would read the Service's variables, such as ZRAY_PORT, as its own settings.
      enableServiceLinks: false
      # Tasks must not be able to use the Kubernetes API with the pod's identity.
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # A mounted Secret is group-readable, and zray reads keys only from a private directory.
        # This sidecar keeps copying the keys there, so that they rotate without a restart.
        - name: keys
          image: zray:latest
          restartPolicy: Always
          command:
            - sh
            - -euc
            - |
              trap 'exit 0' TERM
              mkdir -p -m 0700 /run/zray/keys
              while :; do
                if ! cmp -s /run/secrets/zray/keys.json /run/zray/keys/keys.json; then
                  install -m 0600 /run/secrets/zray/keys.json /run/zray/keys/keys.json.new
                  mv /run/zray/keys/keys.json.new /run/zray/keys/keys.json
                fi
                sleep 10 & wait $!
              done
          startupProbe:
            exec: {command: [test, -f, /run/zray/keys/keys.json]}
            periodSeconds: 1
            failureThreshold: 60
          securityContext: &confined
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {memory: 32Mi}
          volumeMounts:
            - {name: secret, mountPath: /run/secrets/zray, readOnly: true}
            - {name: run, mountPath: /run/zray}
      containers:
        - name: node
          image: zray:latest
          command:
            - sh
            - -euc
            - |
              # Advertise the DNS name, because the IP address changes when a pod is recreated.
              set -- --block --host 0.0.0.0 --port 6380 \
                --advertise "$POD_NAME.zray.$POD_NAMESPACE.svc" \
                --keys /run/zray/keys --dir /var/lib/zray/node
              case "$POD_NAME" in
                *-0) exec zray-node start --head "$@" ;;
                *) exec zray-node start --join "zray-0.zray.$POD_NAMESPACE.svc:6380" "$@" ;;
              esac
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: ZRAY_NUM_CPUS
              valueFrom: {resourceFieldRef: {resource: limits.cpu}}
          ports:
            - {name: control, containerPort: 6380}
          startupProbe:
            exec: &status
              command: [zray-node, status, --json, --dir, /var/lib/zray/node]
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 60
          readinessProbe:
            exec: *status
            periodSeconds: 10
            timeoutSeconds: 10
          livenessProbe:
            exec: *status
            periodSeconds: 30
            timeoutSeconds: 20
            # A node under full load is slow to answer, and its work is worth more than a restart.
            failureThreshold: 6
          securityContext: *confined
          resources:
            requests: {cpu: "2", memory: 4Gi}
            limits: {cpu: "2", memory: 4Gi}  # Shared memory for objects counts here.
          volumeMounts:
            - {name: run, mountPath: /run/zray}
            - {name: state, mountPath: /var/lib/zray}
      volumes:
        - name: secret
          secret: {secretName: zray-keys, defaultMode: 0440}
        - name: run
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
  # The head's tables must outlive its pod. Use a local disk, because it also holds unix sockets.
  volumeClaimTemplates:
    - metadata: {name: state}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 4Gi}}
