//! Proxies requests to an *app*, a user's program that serves HTTP, such as a notebook. The app
//! listens on loopback without TLS. The worker accepts the coordinators' connections and forwards
//! their requests to it.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::config::{ClusterConfig, CredentialIssuer, S3Section, TlsSection};
use api::protocol::app::{PORT_FILE_VARIABLE, PREFIX_VARIABLE, path_prefix};
use api::protocol::connect::LazyConnection;
use api::protocol::members::AddressBook;
use api::protocol::session::{RankMessage, RankReport};
use api::{Address, Name, Secret, TaskId};
use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use gateway::{ConnectionLimits, CoordinatorTunnel, ReverseProxy};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::WorkerOptions;
use crate::output::metrics::open_regular;
use crate::tasks::context::WorkerContext;
use crate::tenant::acting::FileIdentity;

/// The limit on concurrent connections from coordinators.
const MAX_CONNECTIONS: usize = 256;
/// How often to check whether the app is ready.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);
const PORT_FILE: &str = "port";

/// How programs on this host reach the cluster. The paths are absolute.
#[derive(Default)]
pub(crate) struct ClusterAccess {
    coordinators: Vec<Address>,
    /// The cluster's folder on this host.
    dir: PathBuf,
    pub(crate) tls: TlsSection,
    token_file: PathBuf,
    /// The files and folders that the programs of a project must not see.
    pub(crate) secret_paths: Vec<PathBuf>,
    /// The tunnel through which users' programs reach the coordinators.
    pub(crate) tunnel: Option<CoordinatorTunnel>,
}

impl ClusterAccess {
    pub(crate) fn new(options: &WorkerOptions) -> Self {
        let WorkerOptions { config, config_file, coordinators, dir, .. } = options;
        // An empty path stays empty.
        let absolute = |path: &Path| std::path::absolute(path).unwrap_or_default();
        let TlsSection { ca, certificate, key } = &config.tls;
        let ca = absolute(ca);
        let certificate = absolute(certificate);
        let key = absolute(key);
        let token_file = &config.cluster.token_file;
        let cluster_dir = &config.cluster.dir;
        let secret_paths = [dir].into_iter().chain(config_file).map(|path| absolute(path));
        let secret_paths = secret_paths.chain(config.secret_paths());

        Self {
            secret_paths: secret_paths.filter(|path| path.parent().is_some()).collect(),
            coordinators: coordinators.clone(),
            dir: absolute(cluster_dir),
            token_file: absolute(token_file),
            tls: TlsSection { ca, certificate, key },
            tunnel: None,
        }
    }

    /// Opens the tunnel. The leader is tried first, because a partitioned coordinator does not know
    /// about new jobs.
    pub(crate) async fn with_tunnel(
        mut self,
        leader: watch::Receiver<Option<LazyConnection>>,
    ) -> io::Result<Self> {
        let address_book = AddressBook::new(&self.dir, &self.coordinators);
        let coordinators = move || {
            let leader_address = leader.borrow().as_ref().and_then(LazyConnection::address);
            let mut others = address_book.addresses();
            others.retain(|other| Some(other) != leader_address.as_ref());
            Vec::from_iter(leader_address.into_iter().chain(others))
        };

        self.tunnel = Some(CoordinatorTunnel::open(&self.tls, coordinators).await?);
        Ok(self)
    }

    /// Configures `s3` to fetch short-lived keys through the tunnel, if [`has_issued_keys`]
    /// applies.
    pub(crate) fn use_issuer(&self, worker_secret: &Secret, s3: &mut S3Section) {
        if let Some(tunnel) = self.tunnel.as_ref().filter(|_| has_issued_keys(worker_secret, s3)) {
            let url = tunnel.url.clone();
            let key_file = self.token_file.clone();
            s3.issuer = Some(CredentialIssuer { url, key: None, key_file, grant: String::new() });
        }
    }

    /// Returns the currently known coordinators.
    pub(crate) fn coordinators(&self) -> Vec<Address> {
        AddressBook::new(&self.dir, &self.coordinators).addresses()
    }
}

/// Returns whether the worker uses short-lived S3 keys. That requires an IAM role for the store, no
/// static keys, and a per-worker key instead of the cluster token.
pub fn has_issued_keys(worker_secret: &Secret, s3: &S3Section) -> bool {
    !s3.role.is_empty()
        && s3.access_key_id.is_empty()
        && store::WorkerKey::parse(worker_secret.reveal()).is_some()
}

/// An app's private folder, laid out so that the `cluster` CLI treats it as the folder of a remote
/// cluster.
pub(crate) struct AppFolder {
    pub(crate) path: PathBuf,
    /// Whether the pages are those of Spark or Ray. The folder then holds only the port file.
    pub(crate) is_engine_ui: bool,
}

impl AppFolder {
    /// Adds the app's environment variables, except for its secret.
    pub(crate) fn add_variables(
        &self,
        name: &Name,
        user: &str,
        variables: &mut BTreeMap<String, String>,
    ) {
        let folder = self.path.display();
        variables.insert(PREFIX_VARIABLE.to_owned(), path_prefix(name.as_str()));
        variables.insert(PORT_FILE_VARIABLE.to_owned(), format!("{folder}/{PORT_FILE}"));
        if self.is_engine_ui {
            return;
        }

        let path = variables.get("PATH").cloned().or_else(|| std::env::var("PATH").ok());
        let path = path.unwrap_or_else(|| "/usr/bin:/bin".to_owned());

        let app_variables = [
            ("COHORT_DIR", folder.to_string()),
            ("PATH", format!("{folder}/bin:{path}")),
            ("USER", user.to_owned()),
        ];
        let app_variables = app_variables.into_iter().filter(|(_, value)| !value.is_empty());
        variables.extend(app_variables.map(|(name, value)| (name.to_owned(), value)));
    }

    /// Writes the folder and opens the proxy port, which is reported to the leader once the app is
    /// ready. Dropping the result closes the port.
    ///
    /// If the app belongs to a project, its files are read as `tenant`, and `cluster exec` writes
    /// the folder instead.
    pub(crate) async fn start_proxy(
        self,
        task: TaskId,
        context: Arc<WorkerContext>,
        tenant: Option<FileIdentity>,
    ) -> io::Result<AbortOnDropHandle<()>> {
        if tenant.is_none() && !self.is_engine_ui {
            self.write_client_config(&context)?;
        }

        let mut limits = ConnectionLimits::new(MAX_CONNECTIONS, Duration::ZERO);
        let ip = context.data_plane.address;
        if !ip.is_loopback() {
            let tls = gateway::replica_tls(&context.cluster_access.tls).map_err(|error| {
                io::Error::other(format!("an app on {ip} needs [tls] in cluster.toml: {error}"))
            })?;
            limits.tls = Some(tls);
        }

        let proxy = Arc::new(ReverseProxy::new(&TlsSection::default()).map_err(io::Error::other)?);
        let listener = TcpListener::bind((ip, 0)).await?;
        let address = listener.local_addr()?;

        Ok(AbortOnDropHandle::new(tokio::spawn(async move {
            let port = tenant.unwrap_or_default().run(self.wait_for_port()).await;
            let app_address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
            let forward = move |request: Request| async move {
                proxy.forward(app_address, request).await.unwrap_or_else(|failure| {
                    (StatusCode::BAD_GATEWAY, format!("the program {failure}")).into_response()
                })
            };

            let report = RankReport::Listening { address, fingerprint: String::new() };
            context.ledger.report(&task, RankMessage { generation: task.generation, report });

            let guard = axum::middleware::from_fn(gateway::reject_workers);
            let router = Router::new().fallback(forward).layer(guard);
            gateway::serve(listener, router, limits, CancellationToken::new()).await;
        })))
    }

    /// Writes the CLI's config, which is private because the store settings can contain keys.
    /// `frontends/cli/src/context.rs` reads `client.json`.
    fn write_client_config(&self, context: &WorkerContext) -> io::Result<()> {
        let bin = self.path.join("bin");
        let store_config = self.path.join("store.toml");
        let _ = fs::remove_dir_all(&self.path);
        DirBuilder::new().recursive(true).mode(0o700).create(&bin)?;
        symlink(&context.binary_path, bin.join("cluster"))?;

        let config = ClusterConfig { store: context.store.clone(), ..ClusterConfig::default() };
        fs::write(&store_config, config.to_toml().map_err(io::Error::other)?)?;

        let ClusterAccess { tls, token_file, .. } = &context.cluster_access;
        let coordinators = context.cluster_access.coordinators();
        let client = json!({
            "coordinators": coordinators, "tls": tls, "token_file": token_file.to_string_lossy(),
            "store_uri": context.store.uri, "config": store_config.to_string_lossy(), "pid": 0,
        });
        fs::write(self.path.join("client.json"), client.to_string())
    }

    /// Waits until the app has written a complete line to the port file.
    async fn wait_for_port(self) -> u16 {
        loop {
            let file =
                open_regular(&self.path.join(PORT_FILE)).map(|file| io::Read::take(file, 16));
            let text = file.and_then(|file| io::read_to_string(file).ok()).unwrap_or_default();
            if let Some(port) = text.strip_suffix('\n').and_then(|port| port.parse().ok()) {
                return port;
            }
            tokio::time::sleep(READY_POLL_INTERVAL).await;
        }
    }
}
