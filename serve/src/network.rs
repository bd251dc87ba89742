//! A built-in model that `cluster optimize` has converted. Requests and answers stay the work of its algorithm, and a
//! Python process computes its network with ONNX Runtime (`python/cohort/serving/network.py`).

use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use api::exec::ExecPlan;
use api::protocol::events::ModelFact;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use store::Store;
use tokio::io::AsyncReadExt;

use crate::container::Around;
use crate::error::ServeError;
use crate::handlers::SOCKET;
use crate::model::{LoadedModel, ModelFiles};
use crate::program;
use crate::server::BuiltIn;

impl LoadedModel {
    /// From now on, the process at the other end computes the network. Waits until it is ready.
    ///
    /// # Errors
    /// If that process has ended, or the algorithm cannot share its work so.
    pub async fn use_network(&mut self, socket: UnixStream) -> Result<(), ServeError> {
        let ready = async {
            socket.set_nonblocking(true)?;
            let mut socket = tokio::net::UnixStream::from_std(socket)?;
            socket.read_u8().await?;
            let socket = socket.into_std()?;
            socket.set_nonblocking(false).map(|()| socket)
        };
        let mut socket = ready.await.map_err(unreachable)?;
        let network = move |images: &[&[f32]], probabilities: &mut [f32]| {
            // The thread that computes reports a panic as a failure of the model.
            ask(&mut socket, images, probabilities).expect("ONNX Runtime answers");
        };
        match self.predictor.use_network(Box::new(network)) {
            true => Ok(()),
            false => Err(ServeError::Model("is no image classifier".into())),
        }
    }
}

fn unreachable(error: io::Error) -> ServeError {
    ServeError::Server(format!("cannot reach the process with ONNX Runtime: {error}"))
}

fn ask(socket: &mut UnixStream, images: &[&[f32]], probabilities: &mut [f32]) -> io::Result<()> {
    let mut message = (images.len() as u32).to_le_bytes().to_vec();
    images.iter().for_each(|image| message.extend_from_slice(bytemuck::cast_slice(image)));
    socket.write_all(&message)?;
    socket.read_exact(bytemuck::cast_slice_mut(probabilities))
}

/// Starts it in a replica. `exec`: what `cluster exec` reads.
pub(crate) async fn start(
    fact: &ModelFact,
    exec: ExecPlan,
    around: &Around,
) -> Result<BuiltIn, ServeError> {
    let (ours, theirs) = UnixStream::pair().map_err(unreachable)?;
    // The process inherits it.
    fcntl(&theirs, FcntlArg::F_SETFD(FdFlag::empty())).map_err(|it| unreachable(it.into()))?;
    let variables = vec![(SOCKET, theirs.as_raw_fd().to_string())];
    let wait = program::run(exec, variables, around.failed.clone());
    std::thread::spawn(move || {
        let _theirs = theirs;
        wait();
    });
    let store = Store::open(&around.store, &around.store.uri)?;
    let mut model = ModelFiles::of_tree(&store, &fact.key).await?.load(None)?;
    model.use_network(ours).await?;
    let model = BuiltIn::start(model, &around.section, Arc::clone(&around.metrics))?;
    model.report_failure(around.failed.clone());
    Ok(model)
}
