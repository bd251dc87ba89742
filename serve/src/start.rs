//! Chooses and starts the container that serves a replica's model.

use std::sync::Arc;

use api::exec::ModelPlans;
use api::protocol::events::ModelArtifact;
use api::spec::command::NETWORK_MODULE;
use futures::future::BoxFuture;

use crate::chain::RunningContainerChain;
use crate::container::{Container, ReplicaContext};
use crate::engine::PythonEngine;
use crate::error::ServeError;
use crate::model;
use crate::multi_model::MultiModelContainer;
use crate::program::UserProgram;
use crate::server::BuiltInModel;

/// Starts a model, and waits until it is ready. `exec` describes the processes to start, and is
/// `None` for a built-in model.
pub(crate) fn start_container<'a>(
    artifact: &'a ModelArtifact,
    mut exec: Option<ModelPlans>,
    context: &'a ReplicaContext,
) -> BoxFuture<'a, Result<Box<dyn Container>, ServeError>> {
    Box::pin(async move {
        // Clients of SageMaker's API can read this in the replica's log.
        if let Some(reason) = artifact.failed_check_reason().filter(|_| artifact.chain.is_none()) {
            eprintln!("warning: this model failed its check: {reason}");
        }

        if let Some(ModelPlans::Single(exec)) = &mut exec {
            crate::triton::select_runtime(exec).await;
        }

        let container: Box<dyn Container> = match (exec, &artifact.chain) {
            (Some(exec), Some(chain)) => {
                Box::new(RunningContainerChain::start(chain, exec, context).await?)
            }
            (Some(ModelPlans::Single(exec)), None)
                if exec.module_name() == Some(NETWORK_MODULE) =>
            {
                Box::new(crate::onnx_runtime::start(artifact, *exec, context).await?)
            }
            (Some(ModelPlans::Single(exec)), None)
                if exec.module_name() == Some(python::hub::ENGINE_MODULE) =>
            {
                Box::new(PythonEngine::start(artifact, &exec, context).await?)
            }
            (Some(ModelPlans::Single(exec)), None) => match &artifact.multi_model_uri {
                Some(prefix) => {
                    Box::new(MultiModelContainer::start(prefix, artifact, *exec, context).await?)
                }
                None => Box::new(UserProgram::start(*exec, context).await?),
            },
            (None, _) | (Some(ModelPlans::Chain(_)), None) => {
                let model = model::load_built_in(&context.store, artifact, context.gpu).await?;
                let model =
                    BuiltInModel::start(model, &context.config, Arc::clone(&context.metrics))?;
                model.forward_failures_to(context.failure_sender.clone());
                Box::new(model)
            }
        };
        Ok(container)
    })
}
