# Required: an image with `cluster`, and the store, such as s3://bucket/cohort.
image: ""
store: ""

# The contents of the files token, ca.pem, host.pem and host.key of `cluster certs`: use --set-file.
# Without them, the secret `cohort` must have these four files.
token: ""
ca: ""
certificate: ""
key: ""

# More tables of cluster.toml, such as [worker]. A change restarts the pods.
settings: ""
# More lines of its table [http], such as `apps_url`, which notebooks need with `cluster roles on --strict`.
httpSettings: ""
# More lines of its table [coordinator], such as a longer `worker_lease` for slow nodes.
coordinatorSettings: ""

# The disk of each coordinator. Empty: the default class.
storage: 10Gi
storageClass: ""

# The number of workers, and the GPUs of each.
workers: 2
gpus: 0

# `cluster roles on --strict` needs privileged workers. These see all GPUs of their node, so no two get the same node.
privileged: false

# A worker limits each task with a cgroup below its container's. If it is not privileged, it uses its capability SYS_ADMIN
# to remount the container's own cgroup writable. With `true` it does not: one job can then kill its whole pod.
readOnlyCgroups: false

# A secret with the files of `cluster certs --workers cohort-worker-0,cohort-worker-1`. The workers then do not get the token.
workerIdentities: ""

# As in the specification of a pod.
imagePullSecrets: []
serviceAccountName: ""
coordinatorResources: {}
coordinatorNodeSelector: {}
workerResources: {}
workerNodeSelector: {}
workerTolerations: []
