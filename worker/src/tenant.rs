//! What it means for a task that roles are on: it works for one project.
//!
//! - Ranks and replicas are our own code, and their addresses are checked. With strict roles they run as the user of their
//!   project (`built_in.rs`). Otherwise they keep the rights of the worker.
//! - A program gets credentials of its own, and none of the worker's (`exec/confinement.rs`).
//! - If the worker is root, a program runs as the user of its project (`jail.rs`), and so do the threads with which the
//!   worker reads and writes its files (`acting.rs`).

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

use api::config::{Issuer, StoreSection};
use api::protocol::session::{Assignment, TaskSecrets};
use api::protocol::tenant::{Reach, Tenant};
use api::records::place;
use api::spec::command::{ACTIVE_ENVIRONMENT, CommandSpec, FUNCTION_MODULE, SEARCH_PATHS};
use api::{Secret, TaskId};
use nix::unistd::geteuid;
use python::{SDK_ADMIN_FILE, SDK_ADMIN_VARIABLE};
use store::buckets::default_uri;
use store::{Credential, Identity};

use self::acting::Acting;
use self::disk::cleaning::only_cleans;
use self::jail::Jail;
use crate::exec::{COMPILE_VARIABLE, Client, Confinement, HostCache};
use crate::tasks::surroundings::Surroundings;

/// The variables of the worker that a program inherits, besides those of its Python environment. Any other could be a
/// secret.
const INHERITED: [&str; 30] = [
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
    Identity::URI_VARIABLE,
];
const INHERITED_PREFIXES: [&str; 7] =
    ["LC_", "CUDA_", "NVIDIA_", "NCCL_", "GLOO_", "ROCR_", "HIP_"];

/// These name the files with the worker's cloud identity, which Kubernetes mounts readable for all. Only our own ranks and
/// replicas may need them.
const CLOUD_TOKEN_VARIABLES: [&str; 3] = [
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
    "AZURE_FEDERATED_TOKEN_FILE",
];

const KEY_ID: &str = "AWS_ACCESS_KEY_ID";
const SECRET_KEY: &str = "AWS_SECRET_ACCESS_KEY";
const ENDPOINT: &str = "AWS_ENDPOINT_URL";
const REGIONS: [&str; 2] = ["AWS_DEFAULT_REGION", "AWS_REGION"];
/// What SageMaker's API and analyses have given to jobs while roles were off: the keys of their user, or those of the store.
const FORMER_SECRETS: [&str; 5] =
    [KEY_ID, SECRET_KEY, "AWS_SESSION_TOKEN", ENDPOINT, "AWS_ENDPOINT_URL_S3"];

/// The project of one task on this host.
pub(crate) struct Tenancy {
    pub(crate) tenant: Tenant,
    pub(crate) reach: Reach,
    /// That of its programs. Absent if it has none, or the worker is not root.
    pub(crate) jail: Option<Jail>,
    /// That of our own rank or replica, if that is confined.
    pub(crate) built_in: Option<Jail>,
    /// Whether it may start although its project has too much on the disk.
    pub(crate) only_cleans: bool,
    /// The local paths that our own code reads and writes for it.
    paths: Vec<PathBuf>,
    credential: Credential,
    url: String,
}

impl Tenancy {
    pub(crate) fn new(
        tenant: Tenant,
        task: &TaskId,
        assignment: &Assignment,
        given: &TaskSecrets,
        shared: &Surroundings,
    ) -> Self {
        let store = shared.store.uri.strip_prefix("file://").map(Path::new);
        let mut secrets = shared.access.secrets.clone();
        secrets.extend(store.map(Path::to_owned));
        let has_program = match assignment {
            Assignment::Train(_) => false,
            Assignment::Serve(serve) => serve.model.program.is_some(),
            Assignment::Command(_) => true,
        };
        let jail = (geteuid().is_root() && (has_program || tenant.is_strict)).then(|| {
            Jail::new(&tenant, shared.folders.folder(&task.workload), store, secrets.clone())
        });
        let is_built_in = tenant.is_strict && !matches!(assignment, Assignment::Command(_));
        let built_in = jail.as_ref().filter(|_| is_built_in).map(|it| it.for_built_in(task));
        let mut jail = jail.filter(|_| has_program);
        if let Some(jail) = jail.as_mut().filter(|_| tenant.is_strict) {
            let files = CLOUD_TOKEN_VARIABLES.iter().filter_map(std::env::var_os);
            jail.secrets.extend(files.flat_map(std::path::absolute));
        }
        // The leader's own address would be lost with the leader.
        let tunnel = shared.access.tunnel.as_ref().filter(|_| !tenant.url.is_empty());
        Self {
            reach: store::reach::of(&tenant, &shared.store.uri, &secrets),
            only_cleans: tenant.is_strict
                && matches!(assignment, Assignment::Command(it) if only_cleans(&it.spec)),
            tenant,
            jail,
            built_in,
            paths: paths::of_assignment(assignment, store),
            credential: Credential {
                id: given.credential_id.clone(),
                secret: given.credential.clone(),
            },
            url: tunnel.map(|tunnel| tunnel.url.clone()).unwrap_or_default(),
        }
    }

    /// How the processes of a task reach the store: with keys of their own, if it issues them.
    pub(crate) fn store_for(tenancy: Option<&Self>, shared: &Surroundings) -> StoreSection {
        let mut store = shared.store.clone();
        let own =
            tenancy.filter(|it| !it.tenant.grant.is_empty()).zip(shared.access.tunnel.as_ref());
        if let Some((own, tunnel)) = own {
            let (url, key) = (tunnel.url.clone(), Some(own.credential.text()));
            let issuer =
                Issuer { url, key, key_file: PathBuf::new(), grant: own.tenant.grant.clone() };
            store.s3 = store.s3.without_keys(Some(issuer));
        }
        store
    }

    /// Checks the paths of the task, and makes the folders of its user.
    pub(crate) async fn enter(self: Arc<Self>) -> io::Result<Acting> {
        let prepared = tokio::task::spawn_blocking(move || {
            self.paths.iter().try_for_each(|path| paths::check_all(&self.reach, path))?;
            self.jail.iter().chain(&self.built_in).try_for_each(Jail::prepare)?;
            Ok::<_, io::Error>(self.jail.clone())
        });
        match prepared.await.map_err(io::Error::other)?? {
            Some(jail) => Acting::start(jail).await,
            None => Ok(Acting::default()),
        }
    }

    /// Whether a program may run in a folder of this host.
    pub(crate) fn has_folder(&self, folder: &Path) -> bool {
        store::reach::check(&self.reach, &format!("file://{}", folder.display())).is_ok()
    }

    /// The project's own cache for `kind`, if it has a user.
    pub(crate) fn cache(&self, kind: &str) -> Option<HostCache> {
        Some(HostCache(self.jail.as_ref()?.home().join(".cache/cohort").join(kind)))
    }

    /// What `cluster exec` does before the program starts in `folder`.
    pub(crate) fn confinement(
        &self,
        folder: Option<PathBuf>,
        shared: &Surroundings,
    ) -> Confinement {
        let names = std::env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned());
        Confinement {
            program: shared.program.clone(),
            reach: self.reach.clone(),
            jail: self.jail.clone(),
            withheld: names.filter(|name| !is_inherited(name)).collect(),
            folder,
        }
    }

    /// The folder with which the program uses `cluster` as this task.
    pub(crate) fn client(&self, folder: PathBuf, shared: &Surroundings) -> Client {
        let ca = std::fs::read_to_string(&shared.access.tls.ca).ok();
        Client {
            folder,
            program: shared.program.clone(),
            coordinators: shared.access.coordinators(),
            url: self.url.clone(),
            key: self.credential.text().reveal().to_owned(),
            ca,
            files: default_uri(&shared.store.uri, &place(&self.reach.project, "")),
        }
    }

    /// Puts the credentials of the task among the secret variables, unless the user has chosen others for AWS.
    pub(crate) fn add_credentials(
        &self,
        spec: &CommandSpec,
        client: &Client,
        shared: &Surroundings,
        secrets: &mut BTreeMap<String, String>,
    ) {
        if has_keys_of_cluster(secrets, shared) {
            secrets.retain(|name, _| !FORMER_SECRETS.contains(&name.as_str()));
        }
        let is_set =
            |name: &&str| secrets.contains_key(*name) || spec.environment.contains_key(*name);
        if self.url.is_empty() || [KEY_ID, ENDPOINT, "AWS_PROFILE"].iter().any(is_set) {
            return;
        }
        let has_region = REGIONS.iter().any(is_set);
        let region = (!has_region).then(|| ("AWS_DEFAULT_REGION", "us-east-1".to_owned()));
        let has_settings = is_set(&SDK_ADMIN_VARIABLE) || Path::new(SDK_ADMIN_FILE).exists();
        let settings = client.sdk_file().to_string_lossy().into_owned();
        let settings = (!has_settings).then_some((SDK_ADMIN_VARIABLE, settings));
        let own = [
            (KEY_ID, self.credential.id.clone()),
            (SECRET_KEY, self.credential.secret.reveal().to_owned()),
            (ENDPOINT, self.url.clone()),
        ];
        let all = own.into_iter().chain(region).chain(settings);
        secrets.extend(all.map(|(name, value)| (name.to_owned(), value)));
    }
}

/// Whether these are the keys for AWS that the cluster gives out while roles are off.
fn has_keys_of_cluster(secrets: &BTreeMap<String, String>, shared: &Surroundings) -> bool {
    let of_store = shared.store.s3.secret_access_key.as_ref().map(Secret::reveal);
    secrets.get(SECRET_KEY).is_some_and(|key| Some(key.as_str()) == of_store)
        || secrets.get(KEY_ID).is_some_and(|id| id.starts_with("COHORT"))
}

/// While roles are off, SageMaker's API and analyses give a job the address of one coordinator. The tunnel takes its place,
/// which leads to any. An address that a user has given stays.
pub(crate) fn use_tunnel(
    spec: &CommandSpec,
    shared: &Surroundings,
    secrets: &mut BTreeMap<String, String>,
) {
    let is_analysis = spec.module().is_some_and(|it| it.starts_with("monitor."));
    if (is_of_api(spec) || (is_analysis && has_keys_of_cluster(secrets, shared)))
        && let (Some(url), Some(tunnel)) = (secrets.get_mut(ENDPOINT), &shared.access.tunnel)
    {
        url.clone_from(&tunnel.url);
    }
}

/// Whether the credentials of the task take the place of this secret of a command, while roles are on.
pub(crate) fn is_replaced(spec: &CommandSpec, name: &str) -> bool {
    is_of_api(spec) && FORMER_SECRETS.contains(&name)
}

/// Whether SageMaker's API has chosen its variables for AWS: it is a job, or the call of a function.
fn is_of_api(spec: &CommandSpec) -> bool {
    spec.request.is_some() || spec.module() == Some(FUNCTION_MODULE)
}

fn is_inherited(name: &str) -> bool {
    let mut names = INHERITED.iter().chain(&SEARCH_PATHS).chain(&ACTIVE_ENVIRONMENT);
    names.any(|known| known.eq_ignore_ascii_case(name))
        || INHERITED_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        || name.ends_with("_DISABLE_TELEMETRY")
        || name == api::outside::OFFLINE_VARIABLE
}
