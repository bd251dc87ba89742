//! Chooses and starts the container that serves a replica's model.

use std::sync::Arc;

use api::exec::ModelPlans;
use api::protocol::events::ModelFact;
use api::spec::command::NETWORK_MODULE;
use futures::future::BoxFuture;

use crate::chain::Containers;
use crate::container::{Around, Container};
use crate::engine::Engine;
use crate::error::ServeError;
use crate::many::Many;
use crate::model;
use crate::program::Program;
use crate::server::BuiltIn;

/// Starts a model, and waits until it is ready. `exec`: what `cluster exec` reads, or a list of that for several containers.
pub(crate) fn start<'a>(
    fact: &'a ModelFact,
    mut exec: Option<ModelPlans>,
    around: &'a Around,
) -> BoxFuture<'a, Result<Box<dyn Container>, ServeError>> {
    Box::pin(async move {
        if let Some(ModelPlans::Single(exec)) = &mut exec {
            crate::triton::choose(exec).await;
        }
        let container: Box<dyn Container> = match (exec, &fact.chain) {
            (Some(exec), Some(chain)) => Box::new(Containers::start(chain, exec, around).await?),
            (Some(ModelPlans::Single(exec)), None)
                if exec.module_name() == Some(NETWORK_MODULE) =>
            {
                Box::new(crate::network::start(fact, *exec, around).await?)
            }
            (Some(ModelPlans::Single(exec)), None)
                if exec.module_name() == Some(python::hub::ENGINE) =>
            {
                Box::new(Engine::start(fact, &exec, around).await?)
            }
            (Some(ModelPlans::Single(exec)), None) => match &fact.many {
                Some(prefix) => Box::new(Many::start((prefix, fact), *exec, around).await?),
                None => Box::new(Program::start(*exec, around).await?),
            },
            (None, _) | (Some(ModelPlans::Chain(_)), None) => {
                let model = model::load(&around.store, fact, around.gpu).await?;
                let model = BuiltIn::start(model, &around.section, Arc::clone(&around.metrics))?;
                model.report_failure(around.failed.clone());
                Box::new(model)
            }
        };
        Ok(container)
    })
}
