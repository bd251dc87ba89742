//! Errors of loading and serving a model.

use std::net::SocketAddr;
use std::path::PathBuf;

use api::ExitClass;

/// A model that cannot be loaded, or a server that cannot run.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// A file of the model cannot be read.
    #[error("cannot read the model's file `{}`: {source}", path.display())]
    Unreadable {
        /// The file's path.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The store cannot be read.
    #[error(transparent)]
    Store(#[from] store::StoreError),
    /// A file has invalid content.
    #[error("`{file}`: {message}")]
    Malformed {
        /// The file's name.
        file: String,
        /// Describes the actual and the expected content.
        message: String,
    },
    /// The model's algorithm cannot load it.
    #[error(transparent)]
    Algorithm(#[from] algorithms::AlgorithmError),
    /// The GPU is missing or has failed.
    #[error(transparent)]
    Gpu(#[from] cuda::Error),
    /// The weights do not fit in GPU memory.
    #[error(
        "the model's {} MiB of weights do not fit: {error}; use a GPU with more free memory, or \
         the CPU; vLLM can shard a language model across several GPUs (--gpus N, or \
         COHORT_ENGINE=vllm in a SageMaker model). While an endpoint is being updated, the GPU may also hold its previous model",
        bytes.div_ceil(1 << 20)
    )]
    TooLarge {
        /// The size of the weights.
        bytes: usize,
        /// The allocation error.
        error: cuda::Error,
    },
    /// The port is taken, or the address is not this host's.
    #[error("cannot listen on {address}: {source}; choose another with --listen or serve.listen")]
    Listen {
        /// The requested address.
        address: SocketAddr,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The server would be open to other hosts without encryption.
    #[error(
        "a replica cannot listen on {0}: that is not loopback, and its worker has no certificates for \
         it; configure [tls] there"
    )]
    Plaintext(SocketAddr),
    /// The certificates cannot be used.
    #[error(transparent)]
    Tls(#[from] gateway::TlsError),
    /// The model failed on a request; its process must be started again.
    #[error("the model failed on a request: it {0}")]
    Model(String),
    /// The user's inference script cannot load the model.
    #[error("cannot load the model: {0}")]
    Handler(String),
    /// The settings for explanations are invalid.
    #[error("ExplainerConfig: {0}")]
    Explainer(String),
    /// A new model fails on a request that the previous model handled.
    #[error(
        "the new model fails on a request that the previous model handled: {0}; to deploy it \
         anyway, stop the endpoint first"
    )]
    SmokeTest(String),
    /// The program that serves the model is missing.
    #[error("the model's serving program: {0}")]
    Program(String),
    /// The program that serves the model takes too long to start.
    #[error(
        "the container did not pass the ping health check within {seconds} s: {problem}; see its logs, or \
         raise ContainerStartupHealthCheckTimeoutInSeconds"
    )]
    Unhealthy {
        /// The time limit.
        seconds: u64,
        /// The result of the last health check.
        problem: String,
    },
    /// A container of a multi-container model failed.
    #[error("container `{name}`: {error}")]
    Container {
        /// The container's name.
        name: String,
        /// The container's error.
        error: Box<ServeError>,
    },
    /// A batch transform's input or the model's output is invalid.
    #[error("{0}")]
    Transform(String),
    /// The model's process exited during a batch transform.
    #[error("{0}")]
    Crash(String),
    /// A transform was asked to stop.
    #[error("stopped; the predictions so far are saved")]
    Stopped,
    /// The server failed.
    #[error("the server failed: {0}")]
    Server(String),
}

impl ServeError {
    /// Returns the class of the process exit code.
    pub fn exit_class(&self) -> ExitClass {
        match self {
            Self::Container { error, .. } => error.exit_class(),
            Self::Unreadable { .. } => ExitClass::NotFound,
            Self::Store(_) | Self::Listen { .. } | Self::Gpu(_) | Self::TooLarge { .. } => {
                ExitClass::Unavailable
            }
            Self::Malformed { .. } | Self::Algorithm(_) => ExitClass::Corrupt,
            Self::Plaintext(_) | Self::Tls(_) => ExitClass::Usage,
            Self::Transform(_) => ExitClass::JobFailed,
            Self::Stopped => ExitClass::JobStopped,
            Self::Model(_)
            | Self::Crash(_)
            | Self::Handler(_)
            | Self::Explainer(_)
            | Self::SmokeTest(_)
            | Self::Program(_)
            | Self::Unhealthy { .. }
            | Self::Server(_) => ExitClass::Internal,
        }
    }
}
