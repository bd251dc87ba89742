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
        /// Which file.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// The store cannot be read.
    #[error(transparent)]
    Store(#[from] store::StoreError),
    /// A file is not what it should be.
    #[error("`{file}`: {message}")]
    Malformed {
        /// Which file.
        file: String,
        /// What was found, what was expected.
        message: String,
    },
    /// The model's algorithm cannot load it.
    #[error(transparent)]
    Algorithm(#[from] algorithms::AlgorithmError),
    /// The GPU is missing or has failed.
    #[error(transparent)]
    Gpu(#[from] cuda::Error),
    /// The GPU has no room for the weights.
    #[error(
        "the model's {} MiB of weights do not fit: {error}; use a GPU with more free memory, or the processor. While an \
         endpoint changes, the GPU may also hold its former model",
        bytes.div_ceil(1 << 20)
    )]
    TooLarge {
        /// Of the weights.
        bytes: usize,
        /// What the GPU says.
        error: cuda::Error,
    },
    /// The port is taken, or the address is not this host's.
    #[error("cannot listen on {address}: {source}; choose another with --listen or serve.listen")]
    Listen {
        /// Where.
        address: SocketAddr,
        /// Why.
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
    /// The functions of the user cannot load the model.
    #[error("cannot load the model: {0}")]
    Handler(String),
    /// A new model cannot do what the former one does.
    #[error(
        "the new model fails with a request that the former one has answered: {0}; to deploy it nevertheless, stop the \
         endpoint first"
    )]
    Example(String),
    /// The program that serves the model is not there.
    #[error("the program of the model: {0}")]
    Program(String),
    /// The program that serves the model takes too long to start.
    #[error(
        "the container did not pass the ping health check within {seconds} s: {problem}; see its logs, or \
         raise ContainerStartupHealthCheckTimeoutInSeconds"
    )]
    Unhealthy {
        /// The time limit.
        seconds: u64,
        /// What the last check has found.
        problem: String,
    },
    /// One of several containers has failed.
    #[error("container `{name}`: {error}")]
    Container {
        /// Which one.
        name: String,
        /// Why.
        error: Box<ServeError>,
    },
    /// The data of a transform, or the answers to them, are not what they must be.
    #[error("{0}")]
    Transform(String),
    /// The model has ended during a transform.
    #[error("{0}")]
    Crash(String),
    /// A transform was asked to stop.
    #[error("stopped; the answers so far are saved")]
    Stopped,
    /// The server failed.
    #[error("the server failed: {0}")]
    Server(String),
}

impl ServeError {
    /// The exit code's class.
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
            | Self::Example(_)
            | Self::Program(_)
            | Self::Unhealthy { .. }
            | Self::Server(_) => ExitClass::Internal,
        }
    }
}
