//! The flags of `cluster run`, which runs a user's program on the cluster. The help calls such a
//! workload a "command". A "slot" is a worker's capacity for one process.

use std::num::NonZeroU32;
use std::path::PathBuf;

use api::job::{BestMode, KeepBest, RankCount};
use api::rules::Rule;
use api::spec::data_engine::DataEngine;
use api::units::{ByteSize, TimeSpan};
use clap::{ArgGroup, Args};

/// Arguments of `cluster run`.
#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("environment").multiple(true))]
pub struct RunArgs {
    /// Number of processes. They run at the same time, on any workers. With MIN..MAX, each start
    /// uses the available slots, and a program that uses cohort.torch.Run or cohort-burn also grows
    /// and shrinks while it runs.
    #[arg(long, default_value = "1")]
    pub ranks: RankCount,
    /// Start this engine with one node per rank, and run the program once, on the first node. The
    /// command survives the loss of any other node.
    #[arg(long, value_name = "spark|ray", conflicts_with_all = ["group_size", "spares", "recover"])]
    pub engine: Option<DataEngine>,
    /// For cohort.torch.Run with a sharded model: the number of processes that hold one copy of it.
    /// They are placed and replaced together. --ranks and --spares must be multiples of N.
    #[arg(long, value_name = "N")]
    pub group_size: Option<NonZeroU32>,
    /// Restart all processes up to N times after one fails. Lost hosts, hardware errors and
    /// external kills do not count as failures.
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub retries: u32,
    /// After a failure, start a new Python interpreter instead of forking a process that has done
    /// the imports.
    #[arg(long)]
    pub cold: bool,
    /// Let Hugging Face's Trainer and Lightning save when a process or a host is lost, and resume by themselves.
    #[arg(long)]
    pub recover: bool,
    /// Extra processes that stand by on free slots. With cohort.torch.Run or cohort-burn, they
    /// replace a lost rank at once. For other programs, such as sharded ones, they keep another
    /// host ready for a warm restart.
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub spares: u32,
    /// With cohort.torch.Run, cohort-burn or --recover: replace a rank that blocks the others once
    /// no step has finished for both this long and ten times the longest earlier pause [default:
    /// replace none].
    #[arg(long, value_name = "TIME", value_parser = parse_time_limit)]
    pub hang_min: Option<TimeSpan>,
    /// Keep the newest N of the checkpoints that the program saves with cohort.torch or cohort-burn
    /// [default: 3].
    #[arg(long, value_name = "N")]
    pub keep: Option<NonZeroU32>,
    /// Also keep checkpoints whose step is a multiple of N.
    #[arg(long, value_name = "N")]
    pub keep_every_steps: Option<u64>,
    /// Also keep the best checkpoint by a metric, such as val_loss:min. accuracy:max:2 keeps the
    /// best two.
    #[arg(long, value_name = "METRIC:MODE[:N]", value_parser = parse_keep_best)]
    pub keep_best: Option<KeepBest>,
    /// Stop the command once its processes have run this long, such as 2h. `cluster resume` resets
    /// the timer [default: no limit].
    #[arg(long, value_name = "TIME", value_parser = parse_time_limit)]
    pub max_time: Option<TimeSpan>,
    /// Stop the command once it has waited this long in total for slots [default: no limit].
    #[arg(long, value_name = "TIME", value_parser = parse_time_limit)]
    pub max_wait: Option<TimeSpan>,
    /// Name of the command in `cluster jobs` [default: the program's name and a number].
    #[arg(long)]
    pub name: Option<String>,
    /// The experiment that the run belongs to. A new experiment is created automatically.
    #[arg(long, value_name = "NAME")]
    pub experiment: Option<String>,
    /// CPU cores per process [default: no limit].
    #[arg(long)]
    pub cpus: Option<f64>,
    /// Memory per process, such as 2GiB. A process that uses more is killed [default: no limit].
    #[arg(long)]
    pub memory: Option<ByteSize>,
    /// GPUs per process.
    #[arg(long, default_value_t = 0)]
    pub gpus: u32,
    #[command(flatten)]
    pub queue: super::queue::QueueFlags,
    /// Run in a Python environment with the packages of a requirements.txt, pyproject.toml or uv.lock in this folder.
    /// Each host installs them once. With --image, they are added to the image at each start.
    #[arg(long, value_name = "FILE", group = "environment")]
    pub requirements: Option<PathBuf>,
    /// Run in a container image: its name, or a file in this folder that `podman save` or `docker save` has written.
    /// A name is looked up among the project's images, then in a registry. Hosts need no container
    /// runtime.
    #[arg(long, group = "environment")]
    pub image: Option<String>,
    /// Let the program write only to its own folders and /tmp, not to the image.
    #[arg(long, requires = "image")]
    pub read_only: bool,
    /// Cut the program off from the network. Its processes still reach each other.
    #[arg(long)]
    pub network_isolation: bool,
    /// Install the packages again, or download the image again.
    #[arg(long, requires = "environment")]
    pub fresh: bool,
    /// Data for the program: a path or an s3:// URI. CLUSTER_DATA_NAME contains its local path.
    #[arg(long, value_name = "NAME=URI")]
    pub data: Vec<String>,
    /// Fetch the data NAME while the program reads it, instead of downloading it first, as in
    /// SageMaker's FastFile mode. The data can then be larger than the disk.
    #[arg(long, value_name = "NAME")]
    pub stream: Vec<String>,
    /// Stream the data NAME through named pipes, as in SageMaker's pipe mode:
    /// /opt/ml/input/data/NAME_0, then NAME_1, and so on. Each pipe delivers all files once.
    #[arg(long, value_name = "NAME", requires = "sagemaker")]
    pub pipe: Vec<String>,
    /// Run in the environment of a SageMaker training job: with /opt/ml and the variables SM_*.
    #[arg(long)]
    pub sagemaker: bool,
    /// Read a metric from the output, for example 'loss=loss: ([0-9.]+)'. The program can also write
    /// lines such as {"step": 10, "loss": 0.5} to the file that CLUSTER_METRICS_FILE names.
    #[arg(long, value_name = "NAME=REGEX")]
    pub metric: Vec<String>,
    /// Monitor the command with a rule: loss-not-decreasing, overfitting, overtraining,
    /// validation-gap, not-finite, vanishing-gradient, exploding-gradient, stall, idle-cpu or
    /// idle-gpu. A rule reports its findings. Settings follow a colon: 'stall:time=10m,stop' also
    /// stops the command.
    #[arg(long, value_name = "NAME[:SETTINGS]", value_parser = Rule::parse)]
    pub rule: Vec<(String, Rule)>,
    /// Pass a secret in an environment variable: NAME takes its value from this shell, NAME=FILE
    /// from a file.
    #[arg(long, value_name = "NAME")]
    pub secret: Vec<String>,
    /// Set an environment variable. KEY alone takes its value from this shell. The cluster stores it: for secrets,
    /// use --secret.
    #[arg(long, short, value_name = "KEY=VALUE")]
    pub env: Vec<String>,
    /// Tag the command, so that `cluster jobs --tag` finds it.
    #[arg(long, value_name = "KEY=VALUE")]
    pub tag: Vec<String>,
    /// Run in the current folder, which all hosts share, instead of a copy of it.
    #[arg(long)]
    pub shared_folder: bool,
    /// Do not wait for the command. `cluster logs NAME -f` shows its output.
    #[arg(long, short, conflicts_with = "local")]
    pub detach: bool,
    /// Run the command on this machine without a cluster.
    #[arg(long)]
    pub local: bool,
    /// The program and its arguments; optional with --image. Arguments can refer to the command's
    /// folders, such as '$CLUSTER_MODEL_DIR'. The program can be a Jupyter notebook, followed by
    /// its parameters: report.ipynb --rate 0.1.
    #[arg(required_unless_present = "image", trailing_var_arg = true, value_name = "COMMAND")]
    pub command: Vec<String>,
}

fn parse_time_limit(text: &str) -> Result<TimeSpan, String> {
    match text.parse::<TimeSpan>().map_err(|error| error.to_string())? {
        span if span < TimeSpan::seconds(1) => {
            Err("expected at least 1s; omit it for no limit".into())
        }
        span => Ok(span),
    }
}

fn parse_keep_best(text: &str) -> Result<KeepBest, String> {
    // Split from the right, because a metric name may contain colons.
    let with_count = text
        .rsplit_once(':')
        .and_then(|(metric_and_mode, count)| Some((metric_and_mode, count.parse().ok()?)));
    let (metric_and_mode, count) = with_count.unwrap_or((text, NonZeroU32::MIN));

    let (metric, mode) =
        match metric_and_mode.rsplit_once(':').filter(|(metric, _)| !metric.is_empty()) {
            Some((metric, "min")) => (metric, BestMode::Min),
            Some((metric, "max")) => (metric, BestMode::Max),
            _ => return Err("expected a metric and min or max, such as val_loss:min".into()),
        };
    Ok(KeepBest { metric: metric.to_owned(), mode, count })
}
