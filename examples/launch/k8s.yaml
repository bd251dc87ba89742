# A cluster on Kubernetes: three coordinators, and workers on any nodes. `cluster launch k8s` fills in the variables.
apiVersion: v1
kind: Secret
metadata:
  name: cohort
stringData:
  token: $TOKEN
  ca.pem: $CA
  host.pem: $CERTIFICATE
  host.key: $KEY
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: cohort
data:
  cluster.toml: |
    [cluster]
    id = "k8s"
    dir = "/var/lib/cohort"
    token_file = "/etc/cohort/token"
    [coordinator]
    members = [
      { node = 1, address = "cohort-coordinator-0.cohort:7070" },
      { node = 2, address = "cohort-coordinator-1.cohort:7070" },
      { node = 3, address = "cohort-coordinator-2.cohort:7070" },
    ]
    [http]
    listen = "0.0.0.0:7080"
    [store]
    uri = $STORE
    [tls]
    ca = "/etc/cohort/ca.pem"
    certificate = "/etc/cohort/host.pem"
    key = "/etc/cohort/host.key"
---
# Gives each coordinator a name, also before it is ready.
apiVersion: v1
kind: Service
metadata:
  name: cohort
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: cohort-coordinator }
  ports:
    - { name: grpc, port: 7070 }
    - { name: http, port: 7080 }
    - { name: apps, port: 7085 }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: cohort-coordinator
spec:
  serviceName: cohort
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: cohort-coordinator }
  template:
    metadata:
      labels: { app: cohort-coordinator }
    spec:
      automountServiceAccountToken: false
      # Each on another node, if there are three. Else the loss of one node could stop the cluster.
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: { app: cohort-coordinator }
      containers:
        - name: coordinator
          image: $IMAGE
          command: [sh, -c, "exec cluster coordinator --node $((${HOSTNAME##*-} + 1))"]
          env:
            - { name: COHORT_CONFIG, value: /etc/cohort/cluster.toml }
          envFrom:
            # For the keys of S3, such as AWS_ACCESS_KEY_ID, unless the nodes have a role.
            - secretRef: { name: cohort-store, optional: true }
          securityContext:
            allowPrivilegeEscalation: false
            seccompProfile: { type: RuntimeDefault }
          readinessProbe:
            tcpSocket: { port: 7070 }
          volumeMounts:
            - { name: config, mountPath: /etc/cohort }
            - { name: state, mountPath: /var/lib/cohort }
      volumes:
        - name: config
          projected:
            sources:
              - secret: { name: cohort }
              - configMap: { name: cohort }
  volumeClaimTemplates:
    - metadata: { name: state }
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 10Gi }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: cohort-coordinator
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: cohort-coordinator }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: cohort-worker
spec:
  serviceName: cohort
  replicas: $WORKERS
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: cohort-worker }
  template:
    metadata:
      labels: { app: cohort-worker }
    spec:
      # Time to save checkpoints before a pod is moved.
      terminationGracePeriodSeconds: 120
      automountServiceAccountToken: false
      # The pod's first process then collects the orphans of programs.
      shareProcessNamespace: true
      containers:
        - name: worker
          image: $IMAGE
          command: [cluster, worker]
          env:
            - { name: COHORT_CONFIG, value: /etc/cohort/cluster.toml }
          envFrom:
            - secretRef: { name: cohort-store, optional: true }
          # The worker mounts /opt/ml and images, which the default profiles forbid. `privileged` would also show it the
          # GPUs of other pods. With SYS_PTRACE, each replica of an image gets its own port 8080.
          securityContext:
            capabilities: { add: [SYS_ADMIN, SYS_PTRACE] }
            appArmorProfile: { type: Unconfined }
            seccompProfile: { type: Unconfined }
          resources:
            limits: { nvidia.com/gpu: $GPUS }
          volumeMounts:
            - { name: config, mountPath: /etc/cohort }
            - { name: state, mountPath: /var/lib/cohort }
            - { name: shared-memory, mountPath: /dev/shm }
            # podman cannot keep its layers on the container's own overlay.
            - { name: state, mountPath: /var/lib/containers, subPath: containers }
      volumes:
        - name: config
          projected:
            sources:
              - secret: { name: cohort }
              - configMap: { name: cohort }
        - { name: state, emptyDir: {} }
        - { name: shared-memory, emptyDir: { medium: Memory } }
