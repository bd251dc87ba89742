//! Arguments of the commands that set up a multi-host cluster: `env`, `certs`, `invite`, `join`,
//! `coordinator` and `worker`.

use std::path::PathBuf;

use api::units::TimeSpan;
use clap::Args;

/// Arguments of `cluster env`.
#[derive(Debug, Args)]
pub struct EnvArgs {
    /// The user whose keys are printed [default: you].
    #[arg(long)]
    pub user: Option<String>,
    /// Also put a `docker` on the PATH that builds, tags and pushes in the cluster, without a Docker daemon.
    #[arg(long)]
    pub docker: bool,
    /// Print no variables, but make `import cohort` work in this Python permanently. Needs no cluster.
    #[arg(long, value_name = "PYTHON", conflicts_with_all = ["user", "docker"])]
    pub install_into: Option<PathBuf>,
}

/// Arguments of `cluster certs`.
#[derive(Debug, Args)]
pub struct CertsArgs {
    /// Folder to write to. If it already has a certificate authority, that authority signs the new
    /// certificates.
    #[arg(long, short, value_name = "FOLDER")]
    pub output: PathBuf,
    /// Hosts to create NAME.pem and NAME.key for, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "host")]
    pub hosts: Vec<String>,
    /// More DNS names or IP addresses at which HTTP clients reach these hosts, separated by commas. They are also added
    /// to certificates that exist.
    #[arg(long, value_delimiter = ',')]
    pub names: Vec<String>,
    /// Workers to give their own identity, in worker-NAME.pem, worker-NAME.key and worker-NAME.token. The cluster must
    /// run with roles on, and you must be an administrator.
    #[arg(long, value_delimiter = ',', value_name = "NAMES", conflicts_with_all = ["hosts", "names", "new_authority", "drop_former_authorities"])]
    pub workers: Vec<String>,
    /// Replace the keys and certificates of these hosts or workers. Pass their --names again.
    /// Running processes pick up the new files.
    #[arg(long, group = "renewal")]
    pub renew: bool,
    /// Create a new authority, which signs from now on. ca.pem also keeps the previous ones.
    #[arg(long, group = "renewal", conflicts_with_all = ["hosts", "names"])]
    pub new_authority: bool,
    /// Keep only the newest authority in ca.pem, so that certificates signed by older ones are
    /// rejected.
    #[arg(long, group = "renewal", conflicts_with_all = ["hosts", "names"])]
    pub drop_former_authorities: bool,
}

/// Arguments of `cluster invite`.
#[derive(Debug, Args)]
pub struct InviteArgs {
    /// How long the invitation is valid. Hosts that have joined stay in the cluster.
    #[arg(long, default_value = "1h", value_name = "TIME")]
    pub valid: TimeSpan,
    /// How many hosts can use the invitation, at most 300 [default: 100].
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..=300))]
    pub uses: Option<u32>,
    /// Give joining hosts the cluster token, and with it administrator access, instead of an
    /// identity of their own. Required while roles are off.
    #[arg(long)]
    pub share_token: bool,
}

/// Arguments of `cluster join`.
#[derive(Debug, Args)]
pub struct JoinArgs {
    /// File with the output of `cluster invite`, or `-` for standard input. Only the first start
    /// reads it; later starts use the settings in --dir.
    pub invitation: PathBuf,
    /// Options for the worker on this host.
    #[command(flatten)]
    pub worker: WorkerArgs,
}

/// Arguments of `cluster coordinator`.
#[derive(Debug, Args)]
pub struct CoordinatorArgs {
    /// Without a subcommand, runs a coordinator.
    #[command(subcommand)]
    pub command: Option<crate::commands::members::MembersCommand>,
    /// With an empty folder, wait for `cluster coordinator add` instead of starting a new cluster.
    #[arg(long)]
    pub join: bool,
    /// Id of this coordinator [default: coordinator.node in cluster.toml].
    #[arg(long)]
    pub node: Option<u64>,
}

/// Arguments of `cluster worker`.
#[derive(Debug, Args)]
pub struct WorkerArgs {
    /// The worker's name [default: worker.name in cluster.toml, or else the host's name].
    #[arg(long)]
    pub name: Option<String>,
    /// Number of ranks that the worker can run at once [default: worker.slots in cluster.toml, or
    /// else one per CPU core].
    #[arg(long)]
    pub slots: Option<u32>,
    /// A label that workloads can select this host by, in addition to worker.labels in
    /// cluster.toml.
    #[arg(long, value_name = "KEY=VALUE", value_parser = super::parse_label)]
    pub label: Vec<(String, String)>,
    /// The host's price.
    #[command(flatten)]
    pub prices: super::PriceFlags,
}
