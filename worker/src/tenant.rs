//! Isolates a task within its project (the *tenant*) when roles, Cohort's access control, are enabled.
//!
//! - Built-in ranks and replicas run Cohort's own code, and their URIs are checked. With strict roles they run as the
//!   project's user (`built_in.rs`). Otherwise they have the worker's permissions.
//! - A user program gets its own credentials and none of the worker's (`exec/confinement.rs`).
//! - If the worker is root, a user program runs as the project's user (`jail.rs`). So do the worker threads that read and
//!   write its files (`acting.rs`).

pub(crate) mod acting;
mod broker;
pub(crate) mod built_in;
mod disk;
pub(crate) mod fences;
pub(crate) mod jail;
mod memory;
pub(crate) mod paths;
pub(crate) mod private;
mod secret_folders;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::config::{CredentialIssuer, StoreSection};
use api::protocol::session::{Assignment, TaskSecrets};
use api::protocol::tenant::{AccessScope, Tenant};
use api::records::project_folder;
use api::spec::command::{
    ACTIVE_ENVIRONMENT_VARIABLES, CommandSpec, FUNCTION_MODULE, SEARCH_PATH_VARIABLES,
};
use api::{Secret, TaskId};
use nix::unistd::geteuid;
use python::{SDK_ADMIN_FILE, SDK_ADMIN_VARIABLE};
use store::buckets::default_uri;
use store::{Credential, TrackingIdentity};

use self::acting::FileIdentity;
use self::disk::cleaning::is_cleanup_command;
use self::jail::Jail;
use crate::exec::{COMPILE_VARIABLE, ClientConfig, Confinement, HostCache};
use crate::tasks::context::WorkerContext;

/// The worker's environment variables that a program inherits, in addition to those of its Python
/// environment. Any other variable could hold a secret.
const INHERITED_VARIABLES: [&str; 30] = [
    "LANG",
    "LANGUAGE",
    "TZ",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "REQUESTS_CA_BUNDLE",
    "CURL_CA_BUNDLE",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "ALL_PROXY",
    "NO_PROXY",
    "PIP_INDEX_URL",
    "PIP_EXTRA_INDEX_URL",
    "PIP_TRUSTED_HOST",
    "PIP_CERT",
    "UV_INDEX",
    "UV_INDEX_URL",
    "UV_DEFAULT_INDEX",
    "UV_EXTRA_INDEX_URL",
    "UV_COMPILE_BYTECODE",
    "UV_PYTHON_DOWNLOADS",
    "UV_PYTHON_INSTALL_MIRROR",
    "UV_TORCH_BACKEND",
    COMPILE_VARIABLE,
    "HF_ENDPOINT",
    "DO_NOT_TRACK",
    "AWS_EC2_METADATA_DISABLED",
    "COHORT_CUDA_LIBRARIES",
    "COHORT_NO_AVX512",
    TrackingIdentity::URI_VARIABLE,
];
const INHERITED_PREFIXES: [&str; 7] =
    ["LC_", "CUDA_", "NVIDIA_", "NCCL_", "GLOO_", "ROCR_", "HIP_"];

/// Variables that point to the worker's cloud identity files, which Kubernetes mounts
/// world-readable. Only built-in ranks and replicas may need these files.
const CLOUD_TOKEN_VARIABLES: [&str; 3] = [
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
    "AZURE_FEDERATED_TOKEN_FILE",
];

const KEY_ID_VARIABLE: &str = "AWS_ACCESS_KEY_ID";
const SECRET_KEY_VARIABLE: &str = "AWS_SECRET_ACCESS_KEY";
const ENDPOINT_VARIABLE: &str = "AWS_ENDPOINT_URL";
const REGION_VARIABLES: [&str; 2] = ["AWS_DEFAULT_REGION", "AWS_REGION"];
/// The variables that the SageMaker API and data analyses set for jobs while roles are disabled.
/// They hold the user's or the store's keys.
const CLUSTER_ISSUED_SECRETS: [&str; 5] = [
    KEY_ID_VARIABLE,
    SECRET_KEY_VARIABLE,
    "AWS_SESSION_TOKEN",
    ENDPOINT_VARIABLE,
    "AWS_ENDPOINT_URL_S3",
];

/// A task's project, with the isolation and credentials that apply on this host.
pub(crate) struct TaskTenancy {
    pub(crate) tenant: Tenant,
    pub(crate) access_scope: AccessScope,
    /// The sandbox for the task's user programs. `None` if the task runs no user program, or if the
    /// worker is not root.
    pub(crate) jail: Option<Jail>,
    /// The jail for the built-in rank or replica, if that is confined.
    pub(crate) built_in_jail: Option<Jail>,
    /// Whether the task only lists or deletes files, and so may start even if its project is over
    /// its disk quota.
    pub(crate) is_cleanup_only: bool,
    /// The local paths that built-in code reads and writes for this task.
    local_paths: Vec<PathBuf>,
    credential: Credential,
    api_url: String,
}

impl TaskTenancy {
    pub(crate) fn new(
        tenant: Tenant,
        task: &TaskId,
        assignment: &Assignment,
        task_secrets: &TaskSecrets,
        context: &WorkerContext,
    ) -> Self {
        let store_dir = context.store.uri.strip_prefix("file://").map(Path::new);
        let mut secret_paths = context.cluster_access.secret_paths.clone();
        secret_paths.extend(store_dir.map(Path::to_owned));

        let has_program = match assignment {
            Assignment::Train(_) => false,
            Assignment::Serve(serve) => serve.model.program.is_some(),
            Assignment::Command(_) => true,
        };
        let jail = (geteuid().is_root() && (has_program || tenant.is_strict)).then(|| {
            Jail::new(
                &tenant,
                context.folders.folder(&task.workload),
                context.folders.local_folder(&task.workload),
                store_dir,
                secret_paths.clone(),
            )
        });
        let is_built_in = tenant.is_strict && !matches!(assignment, Assignment::Command(_));
        let built_in_jail = jail.as_ref().filter(|_| is_built_in).map(|it| it.for_built_in(task));

        let mut jail = jail.filter(|_| has_program);
        if let Some(jail) = jail.as_mut().filter(|_| tenant.is_strict) {
            let files = CLOUD_TOKEN_VARIABLES.iter().filter_map(std::env::var_os);
            jail.secret_paths.extend(files.flat_map(std::path::absolute));
        }

        // Use the worker's local tunnel to the coordinators, because the leader's own address stops
        // working after a failover.
        let tunnel = context.cluster_access.tunnel.as_ref().filter(|_| !tenant.url.is_empty());
        Self {
            access_scope: store::access_scope::for_project(
                &tenant,
                &context.store.uri,
                &secret_paths,
            ),
            is_cleanup_only: tenant.is_strict
                && matches!(assignment, Assignment::Command(it) if is_cleanup_command(&it.spec)),
            tenant,
            jail,
            built_in_jail,
            local_paths: paths::assignment_paths(assignment, store_dir),
            credential: Credential {
                id: task_secrets.credential_id.clone(),
                secret: task_secrets.credential.clone(),
            },
            api_url: tunnel.map(|tunnel| tunnel.url.clone()).unwrap_or_default(),
        }
    }

    /// Returns the store settings for a task's processes, with task-specific keys if the store
    /// issues them.
    pub(crate) fn store_config_for(
        tenancy: Option<&Self>,
        context: &WorkerContext,
    ) -> StoreSection {
        let mut store = context.store.clone();
        let tenancy_and_tunnel = tenancy
            .filter(|it| !it.tenant.grant.is_empty())
            .zip(context.cluster_access.tunnel.as_ref());
        if let Some((task_tenancy, tunnel)) = tenancy_and_tunnel {
            let url = tunnel.url.clone();
            let key = Some(task_tenancy.credential.to_token());
            let issuer = CredentialIssuer {
                url,
                key,
                key_file: PathBuf::new(),
                grant: task_tenancy.tenant.grant.clone(),
            };
            store.s3 = store.s3.without_keys(Some(issuer));
        }
        store
    }

    /// Checks the task's paths and creates its user's folders.
    pub(crate) async fn enter(self: Arc<Self>) -> io::Result<FileIdentity> {
        let prepare_task = tokio::task::spawn_blocking(move || {
            self.local_paths
                .iter()
                .try_for_each(|path| paths::check_tree(&self.access_scope, path))?;
            self.jail.iter().chain(&self.built_in_jail).try_for_each(Jail::prepare)?;
            Ok::<_, io::Error>(self.jail.clone())
        });

        match prepare_task.await.map_err(io::Error::other)?? {
            Some(jail) => FileIdentity::start(jail).await,
            None => Ok(FileIdentity::default()),
        }
    }

    /// Returns whether a program may run in this host folder.
    pub(crate) fn allows_folder(&self, folder: &Path) -> bool {
        store::access_scope::check_uri(&self.access_scope, &format!("file://{}", folder.display()))
            .is_ok()
    }

    /// Returns the project's private cache for `kind`, if the project has a user.
    pub(crate) fn cache(&self, kind: &str) -> Option<HostCache> {
        Some(HostCache(self.jail.as_ref()?.home().join(".cache/cohort").join(kind)))
    }

    /// Returns the restrictions that `cluster exec` applies before starting the program in
    /// `folder`.
    pub(crate) fn confinement(
        &self,
        folder: Option<PathBuf>,
        context: &WorkerContext,
    ) -> Confinement {
        let names = std::env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned());
        Confinement {
            cluster_binary: context.binary_path.clone(),
            access_scope: self.access_scope.clone(),
            jail: self.jail.clone(),
            withheld_variables: names.filter(|name| !is_inherited(name)).collect(),
            folder,
        }
    }

    /// Returns the configuration, stored in `folder`, that lets the program use the `cluster` CLI
    /// as this task.
    pub(crate) fn client_config(&self, folder: PathBuf, context: &WorkerContext) -> ClientConfig {
        let ca = std::fs::read_to_string(&context.cluster_access.tls.ca).ok();
        ClientConfig {
            folder,
            cluster_binary: context.binary_path.clone(),
            coordinators: context.cluster_access.coordinators(),
            url: self.api_url.clone(),
            key: self.credential.to_token().reveal().to_owned(),
            ca,
            default_files_uri: default_uri(
                &context.store.uri,
                &project_folder(&self.access_scope.project, ""),
            ),
        }
    }

    /// Adds the task's credentials to the secret variables, unless the user supplied other AWS
    /// credentials.
    pub(crate) fn add_credentials(
        &self,
        spec: &CommandSpec,
        client: &ClientConfig,
        context: &WorkerContext,
        secrets: &mut BTreeMap<String, String>,
    ) {
        if has_cluster_issued_keys(secrets, context) {
            secrets.retain(|name, _| !CLUSTER_ISSUED_SECRETS.contains(&name.as_str()));
        }

        let is_set =
            |name: &&str| secrets.contains_key(*name) || spec.environment.contains_key(*name);
        if self.api_url.is_empty()
            || [KEY_ID_VARIABLE, ENDPOINT_VARIABLE, "AWS_PROFILE"].iter().any(is_set)
        {
            return;
        }

        let has_region = REGION_VARIABLES.iter().any(is_set);
        let region = (!has_region).then(|| ("AWS_DEFAULT_REGION", "us-east-1".to_owned()));
        let has_settings = is_set(&SDK_ADMIN_VARIABLE) || Path::new(SDK_ADMIN_FILE).exists();
        let settings = client.sdk_file().to_string_lossy().into_owned();
        let settings = (!has_settings).then_some((SDK_ADMIN_VARIABLE, settings));

        let credentials = [
            (KEY_ID_VARIABLE, self.credential.id.clone()),
            (SECRET_KEY_VARIABLE, self.credential.secret.reveal().to_owned()),
            (ENDPOINT_VARIABLE, self.api_url.clone()),
        ];
        let variables = credentials.into_iter().chain(region).chain(settings);
        secrets.extend(variables.map(|(name, value)| (name.to_owned(), value)));
    }
}

/// Returns whether `secrets` holds the AWS keys that the cluster issues while roles are disabled.
fn has_cluster_issued_keys(secrets: &BTreeMap<String, String>, context: &WorkerContext) -> bool {
    let store_secret_key = context.store.s3.secret_access_key.as_ref().map(Secret::reveal);
    secrets.get(SECRET_KEY_VARIABLE).is_some_and(|key| Some(key.as_str()) == store_secret_key)
        || secrets.get(KEY_ID_VARIABLE).is_some_and(|id| id.starts_with("COHORT"))
}

/// Replaces the endpoint that the SageMaker API and analyses give a job while roles are disabled.
/// That endpoint is a single coordinator, whereas the tunnel reaches any of them. A user-supplied
/// endpoint is left unchanged.
pub(crate) fn redirect_endpoint_to_tunnel(
    spec: &CommandSpec,
    context: &WorkerContext,
    secrets: &mut BTreeMap<String, String>,
) {
    let is_analysis = spec.module().is_some_and(|it| it.starts_with("monitor."));
    if (is_from_sagemaker_api(spec) || (is_analysis && has_cluster_issued_keys(secrets, context)))
        && let (Some(url), Some(tunnel)) =
            (secrets.get_mut(ENDPOINT_VARIABLE), &context.cluster_access.tunnel)
    {
        url.clone_from(&tunnel.url);
    }
}

/// Returns whether the task's credentials replace this secret when roles are enabled.
pub(crate) fn is_replaced_by_task_credentials(spec: &CommandSpec, name: &str) -> bool {
    is_from_sagemaker_api(spec) && CLUSTER_ISSUED_SECRETS.contains(&name)
}

/// Returns whether the SageMaker API chose the command's AWS variables, as it does for jobs and
/// function calls.
fn is_from_sagemaker_api(spec: &CommandSpec) -> bool {
    spec.request.is_some() || spec.module() == Some(FUNCTION_MODULE)
}

fn is_inherited(name: &str) -> bool {
    let mut names = INHERITED_VARIABLES
        .iter()
        .chain(&SEARCH_PATH_VARIABLES)
        .chain(&ACTIVE_ENVIRONMENT_VARIABLES);
    names.any(|inherited_name| inherited_name.eq_ignore_ascii_case(name))
        || INHERITED_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        || name.ends_with("_DISABLE_TELEMETRY")
        || name == api::offline::OFFLINE_VARIABLE
}
