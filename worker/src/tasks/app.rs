//! What a worker does for a command that is an app. The program listens on loopback and knows nothing of TLS. The worker
//! accepts the coordinators' connections as a replica does, and passes their requests on.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::config::{ClusterConfig, Issuer, S3Section, TlsSection};
use api::protocol::app::{PORT_FILE_VARIABLE, PREFIX_VARIABLE, prefix};
use api::protocol::connect::Link;
use api::protocol::members::AddressBook;
use api::protocol::session::{RankLine, RankReport};
use api::{Address, Name, Secret, TaskId};
use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use gateway::{ConnectionLimits, Relay, Tunnel};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::WorkerOptions;
use crate::output::metrics::open_regular;
use crate::tasks::surroundings::Surroundings;
use crate::tenant::acting::Acting;

/// Requests of coordinators at the same time.
const CONNECTIONS_MAX: usize = 256;
/// How often to look whether the program is ready.
const READY_POLL: Duration = Duration::from_millis(50);
const PORT_FILE: &str = "port";

/// How programs on this host reach the cluster. The paths are absolute.
#[derive(Default)]
pub(crate) struct Access {
    coordinators: Vec<Address>,
    /// The cluster's folder on this host.
    dir: PathBuf,
    pub(crate) tls: TlsSection,
    token_file: PathBuf,
    /// The files and folders that the programs of a project must not see.
    pub(crate) secrets: Vec<PathBuf>,
    /// Their way to the coordinators.
    pub(crate) tunnel: Option<Tunnel>,
}

impl Access {
    pub(crate) fn new(options: &WorkerOptions) -> Self {
        let WorkerOptions { config, config_file, coordinators, dir, .. } = options;
        // An empty path stays empty.
        let absolute = |path: &Path| std::path::absolute(path).unwrap_or_default();
        let TlsSection { ca, certificate, key } = &config.tls;
        let (ca, certificate, key) = (absolute(ca), absolute(certificate), absolute(key));
        let (token_file, own) = (&config.cluster.token_file, &config.cluster.dir);
        let secrets = [dir].into_iter().chain(config_file).map(|path| absolute(path));
        let secrets = secrets.chain(config.secret_paths());
        Self {
            secrets: secrets.filter(|path| path.parent().is_some()).collect(),
            coordinators: coordinators.clone(),
            dir: absolute(own),
            token_file: absolute(token_file),
            tls: TlsSection { ca, certificate, key },
            tunnel: None,
        }
    }

    /// Opens the tunnel. It prefers the leader, because a coordinator that is cut off does not know new jobs.
    pub(crate) async fn with_tunnel(
        mut self,
        leader: watch::Receiver<Option<Link>>,
    ) -> io::Result<Self> {
        let book = AddressBook::new(&self.dir, &self.coordinators);
        let coordinators = move || {
            let first = leader.borrow().as_ref().and_then(Link::address);
            let mut others = book.addresses();
            others.retain(|other| Some(other) != first.as_ref());
            Vec::from_iter(first.into_iter().chain(others))
        };
        self.tunnel = Some(Tunnel::open(&self.tls, coordinators).await?);
        Ok(self)
    }

    /// See [`has_issued_keys`].
    pub(crate) fn use_issuer(&self, own: &Secret, s3: &mut S3Section) {
        if let Some(tunnel) = self.tunnel.as_ref().filter(|_| has_issued_keys(own, s3)) {
            let (url, key_file) = (tunnel.url.clone(), self.token_file.clone());
            s3.issuer = Some(Issuer { url, key: None, key_file, grant: String::new() });
        }
    }

    /// Those that the worker knows now.
    pub(crate) fn coordinators(&self) -> Vec<Address> {
        AddressBook::new(&self.dir, &self.coordinators).addresses()
    }
}

/// A worker with an identity and without keys for S3 gets short-lived ones, if the store has a role.
pub fn has_issued_keys(own: &Secret, s3: &S3Section) -> bool {
    !s3.role.is_empty()
        && s3.access_key_id.is_empty()
        && store::WorkerKey::parse(own.reveal()).is_some()
}

/// The private folder of an app. For `cluster`, it is that of a cluster on other hosts.
pub(crate) struct App(pub(crate) PathBuf);

impl App {
    /// Adds the variables of the program, except for its secret.
    pub(crate) fn describe(
        &self,
        name: &Name,
        user: &str,
        variables: &mut BTreeMap<String, String>,
    ) {
        let folder = self.0.display();
        let path = variables.get("PATH").cloned().or_else(|| std::env::var("PATH").ok());
        let path = path.unwrap_or_else(|| "/usr/bin:/bin".to_owned());
        let own = [
            (PREFIX_VARIABLE, prefix(name.as_str())),
            (PORT_FILE_VARIABLE, format!("{folder}/{PORT_FILE}")),
            ("COHORT_DIR", folder.to_string()),
            ("PATH", format!("{folder}/bin:{path}")),
            ("USER", user.to_owned()),
        ];
        let own = own.into_iter().filter(|(_, value)| !value.is_empty());
        variables.extend(own.map(|(name, value)| (name.to_owned(), value)));
    }

    /// Writes the folder and opens the port. The leader hears of the port when the program is ready. It closes when the
    /// result is dropped. `tenant`: who reads its files if it works for a project; then `cluster exec` writes the folder.
    pub(crate) async fn open(
        self,
        task: TaskId,
        shared: Arc<Surroundings>,
        tenant: Option<Acting>,
    ) -> io::Result<AbortOnDropHandle<()>> {
        if tenant.is_none() {
            self.write(&shared)?;
        }
        let mut limits = ConnectionLimits::new(CONNECTIONS_MAX, Duration::ZERO);
        let ip = shared.data.address;
        if !ip.is_loopback() {
            let tls = gateway::replica_tls(&shared.access.tls).map_err(|error| {
                io::Error::other(format!("an app on {ip} needs [tls] in cluster.toml: {error}"))
            })?;
            limits.tls = Some(tls);
        }
        let relay = Arc::new(Relay::new(&TlsSection::default()).map_err(io::Error::other)?);
        let listener = TcpListener::bind((ip, 0)).await?;
        let address = listener.local_addr()?;
        Ok(AbortOnDropHandle::new(tokio::spawn(async move {
            let port = tenant.unwrap_or_default().run(self.port()).await;
            let program = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
            let pass = move |request: Request| async move {
                relay.pass(program, request).await.unwrap_or_else(|failure| {
                    (StatusCode::BAD_GATEWAY, format!("the program {failure}")).into_response()
                })
            };
            let report = RankReport::Listening { address, fingerprint: String::new() };
            shared.ledger.report(&task, RankLine { generation: task.generation, report });
            let guard = axum::middleware::from_fn(gateway::refuse_workers);
            let router = Router::new().fallback(pass).layer(guard);
            gateway::serve(listener, router, limits, CancellationToken::new()).await;
        })))
    }

    /// `client.json` is read by `frontends/cli/src/context.rs`. The settings of the store can contain keys.
    fn write(&self, shared: &Surroundings) -> io::Result<()> {
        let (bin, settings) = (self.0.join("bin"), self.0.join("store.toml"));
        let _ = fs::remove_dir_all(&self.0);
        DirBuilder::new().recursive(true).mode(0o700).create(&bin)?;
        symlink(&shared.program, bin.join("cluster"))?;
        let config = ClusterConfig { store: shared.store.clone(), ..ClusterConfig::default() };
        fs::write(&settings, config.to_toml().map_err(io::Error::other)?)?;
        let Access { tls, token_file, .. } = &shared.access;
        let coordinators = shared.access.coordinators();
        let client = json!({
            "coordinators": coordinators, "tls": tls, "token_file": token_file.to_string_lossy(),
            "store_uri": shared.store.uri, "config": settings.to_string_lossy(), "pid": 0,
        });
        fs::write(self.0.join("client.json"), client.to_string())
    }

    /// Waits until the program has written a whole line.
    async fn port(self) -> u16 {
        loop {
            let file = open_regular(&self.0.join(PORT_FILE)).map(|file| io::Read::take(file, 16));
            let text = file.and_then(|file| io::read_to_string(file).ok()).unwrap_or_default();
            if let Some(port) = text.strip_suffix('\n').and_then(|port| port.parse().ok()) {
                return port;
            }
            tokio::time::sleep(READY_POLL).await;
        }
    }
}
