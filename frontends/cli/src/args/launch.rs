//! The arguments of `cluster launch`, which starts a cluster on Slurm, SSH hosts or Kubernetes.

use std::path::PathBuf;

use api::Name;
use clap::{Args, Subcommand};

/// Arguments of `cluster launch`.
#[derive(Debug, Args)]
pub struct LaunchArgs {
    /// Where to start the cluster.
    #[command(subcommand)]
    pub place: LaunchTarget,
    /// Start the cluster now. Without this option, the file is only written.
    #[arg(long, global = true)]
    pub apply: bool,
    /// File to write [default: slurm.sh, ssh.sh or k8s.yaml].
    #[arg(long, short, global = true, value_name = "FILE")]
    pub output: Option<PathBuf>,
}

/// Where to start a cluster.
#[derive(Debug, Subcommand)]
pub enum LaunchTarget {
    /// Run a program on the nodes of a Slurm job. The job is requeued when it reaches its time
    /// limit.
    Slurm {
        /// Number of nodes. Each runs one process of the program.
        #[arg(long, default_value_t = 2)]
        nodes: u32,
        /// An extra option for sbatch, such as --option=--time=8:00:00. May be repeated.
        #[arg(long, value_name = "OPTION", allow_hyphen_values = true)]
        option: Vec<String>,
        /// Where checkpoints and models go: a bucket, such as s3://bucket/cohort, or a shared folder [default: a folder in
        /// .cohort for each Slurm job].
        #[arg(long, value_name = "URI")]
        store: Option<String>,
        /// Name of the run. A later Slurm job with the same name and store continues it [default: the name in the job file,
        /// or else slurm-JOB_ID].
        #[arg(long, requires = "store")]
        name: Option<Name>,
        /// The program and its arguments. Or the job file of a built-in algorithm, and options of `cluster submit`.
        #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND")]
        command: Vec<String>,
    },
    /// Install a cluster on hosts over ssh. systemd keeps it running.
    Ssh {
        /// S3, or a folder that all hosts share, such as file:///shared/cohort.
        #[arg(long, value_name = "URI")]
        store: String,
        /// The hosts, as for ssh.
        #[arg(required = true, value_name = "HOST")]
        hosts: Vec<String>,
    },
    /// Start a cluster on Kubernetes.
    K8s {
        /// A folder in S3, such as s3://bucket/cohort.
        #[arg(long, value_name = "URI")]
        store: String,
        /// Image with `cluster`, see examples/launch/Containerfile.
        #[arg(long)]
        image: String,
        /// Number of workers.
        #[arg(long, default_value_t = 2)]
        workers: u32,
        /// GPUs per worker.
        #[arg(long, default_value_t = 0)]
        gpus: u32,
    },
}
