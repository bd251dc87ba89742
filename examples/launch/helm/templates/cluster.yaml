# A cluster on Kubernetes: three coordinators, and workers on any nodes. `cluster launch k8s` fills in the variables.
{{- /* That command does not use Helm. It knows `if`, `else`, `end` and plain values, and takes the `else` of each value that it does not set. */}}
{{- if .Values.token }}
{{- if not (and .Values.ca .Values.certificate .Values.key) }}
{{- fail "`token` needs `ca`, `certificate` and `key`, too" }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: cohort
stringData:
  token: {{ .Values.token | trim | toJson }}
  ca.pem: {{ .Values.ca | trim | toJson }}
  host.pem: {{ .Values.certificate | trim | toJson }}
  host.key: {{ .Values.key | trim | toJson }}
{{- end }}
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
    {{- if .Values.coordinatorSettings }}
    {{- .Values.coordinatorSettings | nindent 4 }}
    {{- end }}
    [http]
    listen = "0.0.0.0:7080"
    {{- if .Values.httpSettings }}
    {{- .Values.httpSettings | nindent 4 }}
    {{- end }}
    [store]
    uri = {{ .Values.store | toJson }}
    [tls]
    ca = "/etc/cohort/ca.pem"
    certificate = "/etc/cohort/host.pem"
    key = "/etc/cohort/host.key"
    {{- if .Values.settings }}
    {{- .Values.settings | nindent 4 }}
    {{- end }}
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
      {{- if or .Values.settings .Values.httpSettings .Values.coordinatorSettings }}
      annotations: { cohort/settings: {{ print .Values.settings .Values.httpSettings (default "" .Values.coordinatorSettings) | sha256sum | toJson }} }
      {{- end }}
    spec:
      # The secrets have mode 0440. With this group, an image whose user is not root can read them; tasks drop it.
      securityContext: { supplementalGroups: [0] }
      {{- if .Values.imagePullSecrets }}
      imagePullSecrets: {{ .Values.imagePullSecrets | toJson }}
      {{- end }}
      {{- if .Values.serviceAccountName }}
      serviceAccountName: {{ .Values.serviceAccountName | toJson }}
      {{- end }}
      {{- if .Values.coordinatorNodeSelector }}
      nodeSelector: {{ .Values.coordinatorNodeSelector | toJson }}
      {{- end }}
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
          image: {{ .Values.image | toJson }}
          command: [sh, -c, "exec cluster coordinator --node $((${HOSTNAME##*-} + 1))"]
          env:
            - { name: COHORT_CONFIG, value: /etc/cohort/cluster.toml }
          envFrom:
            # For the keys of S3, such as AWS_ACCESS_KEY_ID, unless the nodes have a role.
            - secretRef: { name: cohort-store, optional: true }
          securityContext:
            allowPrivilegeEscalation: false
            seccompProfile: { type: RuntimeDefault }
          {{- if .Values.coordinatorResources }}
          resources: {{ .Values.coordinatorResources | toJson }}
          {{- end }}
          readinessProbe:
            tcpSocket: { port: 7070 }
          volumeMounts:
            - { name: config, mountPath: /etc/cohort }
            - { name: state, mountPath: /var/lib/cohort }
      volumes:
        - name: config
          projected:
            defaultMode: 288
            sources:
              - secret: { name: cohort }
              - configMap: { name: cohort }
  volumeClaimTemplates:
    - metadata: { name: state }
      spec:
        accessModes: [ReadWriteOnce]
        {{- if .Values.storageClass }}
        storageClassName: {{ .Values.storageClass | toJson }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.storage }} }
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
  replicas: {{ .Values.workers | toJson }}
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: cohort-worker }
  template:
    metadata:
      labels: { app: cohort-worker }
      {{- if or .Values.settings .Values.httpSettings .Values.coordinatorSettings }}
      annotations: { cohort/settings: {{ print .Values.settings .Values.httpSettings (default "" .Values.coordinatorSettings) | sha256sum | toJson }} }
      {{- end }}
    spec:
      # The secrets have mode 0440. With this group, an image whose user is not root can read them; tasks drop it.
      securityContext: { supplementalGroups: [0] }
      {{- if .Values.imagePullSecrets }}
      imagePullSecrets: {{ .Values.imagePullSecrets | toJson }}
      {{- end }}
      {{- if .Values.serviceAccountName }}
      serviceAccountName: {{ .Values.serviceAccountName | toJson }}
      {{- end }}
      {{- if .Values.workerNodeSelector }}
      nodeSelector: {{ .Values.workerNodeSelector | toJson }}
      {{- end }}
      {{- if .Values.workerTolerations }}
      tolerations: {{ .Values.workerTolerations | toJson }}
      {{- end }}
      {{- if .Values.privileged }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app: cohort-worker }
      {{- end }}
      # Time to save checkpoints before a pod is moved.
      terminationGracePeriodSeconds: 120
      automountServiceAccountToken: false
      # The pod's first process then collects the orphans of programs.
      shareProcessNamespace: true
      containers:
        - name: worker
          image: {{ .Values.image | toJson }}
          command: [cluster, worker]
          env:
            - { name: COHORT_CONFIG, value: /etc/cohort/cluster.toml }
            {{- if .Values.readOnlyCgroups }}
            {{- else }}
            # The worker gives each task a cgroup below the container's, which it remounts writable if necessary.
            - { name: COHORT_OWN_CGROUP, value: "1" }
            {{- end }}
            {{- if .Values.workerIdentities }}
            - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            {{- end }}
          envFrom:
            - secretRef: { name: cohort-store, optional: true }
          {{- if .Values.privileged }}
          securityContext: { privileged: true }
          {{- else }}
          # The worker mounts /opt/ml and images, which the default profiles forbid. `privileged` would also show it the
          # GPUs of other pods. With SYS_PTRACE, each replica of an image gets its own port 8080. IPC_LOCK and
          # SYS_RESOURCE let NCCL lock memory for InfiniBand, also in programs that are not root.
          securityContext:
            capabilities: { add: [SYS_ADMIN, SYS_PTRACE, IPC_LOCK, SYS_RESOURCE] }
            appArmorProfile: { type: Unconfined }
            seccompProfile: { type: Unconfined }
          {{- end }}
          {{- if .Values.workerResources }}
          resources: {{ merge (deepCopy .Values.workerResources) (dict "limits" (dict "nvidia.com/gpu" .Values.gpus)) | toJson }}
          {{- else }}
          resources:
            limits: { nvidia.com/gpu: {{ .Values.gpus | toJson }} }
          {{- end }}
          volumeMounts:
            {{- if .Values.workerIdentities }}
            - { name: config, mountPath: /etc/cohort/cluster.toml, subPath: cluster.toml }
            - { name: config, mountPath: /etc/cohort/ca.pem, subPath: ca.pem }
            # Only its own files.
            - { name: identities, mountPath: /etc/cohort/token, subPathExpr: worker-$(POD).token }
            - { name: identities, mountPath: /etc/cohort/host.pem, subPathExpr: worker-$(POD).pem }
            - { name: identities, mountPath: /etc/cohort/host.key, subPathExpr: worker-$(POD).key }
            {{- else }}
            - { name: config, mountPath: /etc/cohort }
            {{- end }}
            - { name: state, mountPath: /var/lib/cohort }
            - { name: shared-memory, mountPath: /dev/shm }
            # podman cannot keep its layers on the container's own overlay.
            - { name: state, mountPath: /var/lib/containers, subPath: containers }
      volumes:
        - name: config
          projected:
            defaultMode: 288
            sources:
              {{- if .Values.workerIdentities }}
              - secret: { name: cohort, items: [{ key: ca.pem, path: ca.pem }] }
              {{- else }}
              - secret: { name: cohort }
              {{- end }}
              - configMap: { name: cohort }
        {{- if .Values.workerIdentities }}
        - { name: identities, secret: { secretName: {{ .Values.workerIdentities | toJson }}, defaultMode: 288 } }
        {{- end }}
        - { name: state, emptyDir: {} }
        - { name: shared-memory, emptyDir: { medium: Memory } }
