//! Serves a built-in model converted by `cluster optimize`. The algorithm still handles requests
//! and responses, while a Python process runs the neural network with ONNX Runtime
//! (`python/cohort/serving/network.py`).

use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use api::exec::ExecPlan;
use api::protocol::events::ModelArtifact;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use store::Store;
use tokio::io::AsyncReadExt;

use crate::container::ReplicaContext;
use crate::error::ServeError;
use crate::handlers::SOCKET_VARIABLE;
use crate::model::{LoadedModel, ModelFiles};
use crate::program;
use crate::server::BuiltInModel;

impl LoadedModel {
    /// Delegates the forward pass to the process behind `socket`. Waits until it is ready.
    ///
    /// # Errors
    /// Fails if the process has exited, or the algorithm cannot delegate its forward pass.
    pub async fn use_onnx_process(&mut self, socket: UnixStream) -> Result<(), ServeError> {
        let handshake = async {
            socket.set_nonblocking(true)?;
            let mut socket = tokio::net::UnixStream::from_std(socket)?;
            socket.read_u8().await?;
            let socket = socket.into_std()?;
            socket.set_nonblocking(false).map(|()| socket)
        };
        let mut socket = handshake.await.map_err(connection_error)?;

        let network = move |images: &[&[f32]], probabilities: &mut [f32]| {
            // The compute thread reports a panic as a model failure.
            run_inference(&mut socket, images, probabilities)
                .expect("ONNX Runtime inference should succeed");
        };
        match self.predictor.delegate_forward_pass(Box::new(network)) {
            true => Ok(()),
            false => Err(ServeError::Model("is not an image classifier".into())),
        }
    }
}

fn connection_error(error: io::Error) -> ServeError {
    ServeError::Server(format!("cannot reach the process with ONNX Runtime: {error}"))
}

fn run_inference(
    socket: &mut UnixStream,
    images: &[&[f32]],
    probabilities: &mut [f32],
) -> io::Result<()> {
    let mut message = (images.len() as u32).to_le_bytes().to_vec();
    images.iter().for_each(|image| message.extend_from_slice(bytemuck::cast_slice(image)));
    socket.write_all(&message)?;
    socket.read_exact(bytemuck::cast_slice_mut(probabilities))
}

/// Starts the ONNX Runtime process that `exec` describes, and loads the model in this replica.
pub(crate) async fn start(
    artifact: &ModelArtifact,
    exec: ExecPlan,
    context: &ReplicaContext,
) -> Result<BuiltInModel, ServeError> {
    let (parent_socket, child_socket) = UnixStream::pair().map_err(connection_error)?;
    // Clear close-on-exec so that the child inherits the socket.
    fcntl(&child_socket, FcntlArg::F_SETFD(FdFlag::empty()))
        .map_err(|it| connection_error(it.into()))?;
    let variables = vec![(SOCKET_VARIABLE, child_socket.as_raw_fd().to_string())];
    let run_process = program::process_runner(exec, variables, context.failure_sender.clone());
    std::thread::spawn(move || {
        let _child_socket = child_socket;
        run_process();
    });

    let store = Store::open(&context.store, &context.store.uri)?;
    let mut model = ModelFiles::from_tree(&store, &artifact.key).await?.load(None)?;
    model.use_onnx_process(parent_socket).await?;
    let model = BuiltInModel::start(model, &context.config, Arc::clone(&context.metrics))?;
    model.forward_failures_to(context.failure_sender.clone());
    Ok(model)
}
