# A zray cluster in Kubernetes: the pods zray-0, zray-1 and zray-2 are the voters of its GCS.
#
#   zray-node keygen --dir keys
#   kubectl create secret generic zray-keys --from-file=keys.json=keys/keys.json
#   kubectl apply -f scripts/deploy/kubernetes.yaml
#   kubectl scale statefulset zray --replicas 8
#
# The Secret is created separately, so that no key ends up in a repository. Change the image to one
# that has zray and your programs' dependencies. The sidecar container needs Kubernetes 1.29 or
# newer. See docs/operate/deploy.md.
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
# including the bulk port and the direct port, whose numbers are chosen at random.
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
# The GCS and the journals tolerate the loss of one pod at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: zray
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: zray}
    matchExpressions:  # The pods of kubernetes-autoscale.yaml have a role.
      - {key: role, operator: DoesNotExist}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: zray
  labels: {app: zray}
spec:
  serviceName: zray
  replicas: 3  # Every voter in --join below needs a pod.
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
        # By default, each mount would open zray's private directories to the group.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:  # One machine should not hold two voters.
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: zray}
                  matchExpressions:
                    - {key: role, operator: DoesNotExist}
      initContainers:
        # A mounted Secret is group-readable, and zray reads keys only from a private directory.
        # This sidecar copies each version of the Secret there, so that keys rotate without a
        # restart. It copies a version only once, because the node also writes to that file.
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
                if ! cmp -s /run/secrets/zray/keys.json /run/zray/copied; then
                  install -m 0600 /run/secrets/zray/keys.json /run/zray/copying
                  install -m 0600 /run/zray/copying /run/zray/keys.json
                  mv /run/zray/keys.json /run/zray/keys/keys.json
                  mv /run/zray/copying /run/zray/copied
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
            readOnlyRootFilesystem: true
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
              rm -f /run/zray/caught-up
              # Advertise the DNS name, because the IP address changes when a pod is recreated.
              # The voters create a cluster only when all three run with empty volumes.
              domain="zray.$POD_NAMESPACE.svc"
              exec zray-node start --block --host :: --port 6380 --advertise "$POD_NAME.$domain" \
                --bootstrap --join "zray-0.$domain:6380,zray-1.$domain:6380,zray-2.$domain:6380" \
                --grace-s 300 --keys /run/zray/keys --dir /var/lib/zray/node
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
            exec:
              command:
                - sh
                - -euc
                - |
                  dir=/var/lib/zray/node
                  # A rollout must wait until the tables and the journals have their copies again.
                  # Only a start is checked, or one full disk would make all pods unready.
                  [ -e /run/zray/caught-up ] || zray-node status --ready --dir $dir
                  # This command succeeds only if the node has joined, and the GCS has a leader.
                  zray-node gcs --json --dir $dir
                  touch /run/zray/caught-up
            periodSeconds: 10
            timeoutSeconds: 20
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
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: secret
          secret: {secretName: zray-keys, defaultMode: 0440}
        - name: run
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
        - name: tmp
          emptyDir: {}
  # Tables and journals must outlive the pod. Use a local disk, because it also holds unix sockets.
  volumeClaimTemplates:
    - metadata: {name: state}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 4Gi}}
