//! The replica process, `cluster replica`, which serves one model for an endpoint or a batch
//! transform. A worker starts it and sends it an *assignment* that says what to serve.

use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use api::ExitClass;
use api::config::{ServeSection, TlsSection};
use api::exec::ModelPlans;
use api::protocol::control::{ControlSocket, die_with_parent};
use api::protocol::data_plane::DataPlane;
use api::protocol::session::{Assignment, RankOrder, RankReport};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use crate::capture::{CaptureWriter, DataCapture};
use crate::container::ReplicaContext;
use crate::container_server::ContainerServer;
use crate::endpoint_middleware::SupportedTargets;
use crate::error::ServeError;
use crate::explain::Explainer;
use crate::frontend::Frontend;
use crate::server::ModelServer;
use crate::transform::{self, ShardTransformer};
use crate::{cpu_fallback, gpu, model, smoke_test};

/// The assignment is written before the replica starts, so this only allows for a slow host.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a replica checks whether it was asked to stop.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often a replica reports its request metrics.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// Runs one replica until it is asked to stop.
pub fn run_replica() -> ExitCode {
    if let Err(error) = die_with_parent() {
        eprintln!("replica: {error}");
    }

    let (control, orders) = match ControlSocket::from_stdin() {
        Ok(parts) => parts,
        Err(error) => {
            eprintln!("error: {error}");
            return ExitCode::from(ExitClass::Usage.code());
        }
    };
    let assignment = match orders.next(ASSIGNMENT_TIMEOUT) {
        Ok(assignment) => assignment,
        Err(error) => {
            eprintln!("error: {error}");
            return ExitCode::from(ExitClass::Internal.code());
        }
    };

    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let result =
        match builder.worker_threads(network_thread_count(&assignment)).enable_all().build() {
            Ok(runtime) => {
                let result = runtime.block_on(serve(&control, assignment));
                // Do not wait for the remaining tasks, because a transform may be blocked on the
                // store.
                runtime.shutdown_background();
                result
            }
            Err(error) => Err(ServeError::Server(format!("cannot start the runtime: {error}"))),
        };

    let Err(error) = result else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");

    let cause = if let ServeError::Container { error, .. } = &error { &**error } else { &error };
    let retryable = match cause {
        ServeError::Malformed { .. }
        | ServeError::Algorithm(_)
        | ServeError::TooLarge { .. }
        | ServeError::Handler(_)
        | ServeError::Explainer(_)
        | ServeError::SmokeTest(_)
        | ServeError::Transform(_)
        | ServeError::Unhealthy { .. }
        | ServeError::Plaintext(_) => false,
        ServeError::Store(error) => !error.is_encryption_key_error(),
        _ => true,
    };

    let message = error.to_string();
    let report = RankReport::Failed {
        message,
        retryable,
        culprit_rank: None,
        damaged_checkpoint: None,
        out_of_gpu_memory: false,
    };
    // If the worker is gone, the exit code still has the class of the error.
    let _ = control.report(&report);
    ExitCode::from(error.exit_class().code())
}

/// Returns the number of threads that handle connections. A replica that only forwards requests to
/// another process uses a quarter of the cores. More threads would cost more in wake-ups than they
/// gain, and take cores from that process.
fn network_thread_count(order: &RankOrder) -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    match order {
        RankOrder::Assignment { assignment, exec: Some(ModelPlans::Single(_)), .. } if matches!(&**assignment, Assignment::Serve(serve) if serve.transform_shard.is_none()) => {
            cores.div_ceil(4)
        }
        _ => cores,
    }
}

/// Chooses the listen address and certificates. `0.0.0.0` stands for the address at which other
/// hosts reach this one, so that an endpoint can span hosts. Loopback uses plain HTTP; anything
/// else uses TLS.
fn resolve_listen_address(
    requested: SocketAddr,
    data_plane: &DataPlane,
) -> Result<(SocketAddr, Option<&TlsSection>), ServeError> {
    let ip = if requested.ip().is_unspecified() { data_plane.address } else { requested.ip() };
    let listen = SocketAddr::new(ip, requested.port());
    if ip.is_loopback() {
        return Ok((listen, None));
    }

    let tls = data_plane.tls.as_ref().ok_or(ServeError::Plaintext(listen))?;
    Ok((listen, Some(tls)))
}

async fn serve(control: &ControlSocket, order: RankOrder) -> Result<(), ServeError> {
    let RankOrder::Assignment {
        assignment,
        store,
        serve: serve_config,
        data: data_plane,
        exec,
        secret,
        access_scope,
    } = order
    else {
        return Err(ServeError::Server("the first control message is not an assignment".into()));
    };
    let Assignment::Serve(assignment) = *assignment else {
        return Err(ServeError::Server("this assignment is not for a replica".into()));
    };

    if let Some(access_scope) = access_scope {
        store::access_scope::restrict_process(*access_scope);
    }

    let serving = &assignment.serving;
    let chain = assignment.model.chain.as_deref();
    let serve_config = ServeSection {
        threads: serving.threads.unwrap_or(serve_config.threads),
        batch_max: serving.batch_max.unwrap_or(serve_config.batch_max),
        ..serve_config
    };

    let (serve_config, transform) = match assignment.transform_shard.clone() {
        Some(_) if chain.is_some_and(|chain| chain.is_direct && chain.containers.len() > 1) => {
            let message = "the containers of this model are called directly, but a transform needs them in series";
            return Err(ServeError::Transform(message.into()));
        }
        Some(_) if assignment.model.multi_model_uris().next().is_some() => {
            let message = "this is a multi-model, but a transform needs a single model: specify one of its models";
            return Err(ServeError::Transform(message.into()));
        }
        Some(shard) => {
            let transform = ShardTransformer::open(*shard, assignment.generation, &store).await?;
            (transform::relax_server_limits(serve_config), Some(transform))
        }
        None => (serve_config, None),
    };
    let is_transform = transform.is_some();

    let (listen, tls) = resolve_listen_address(assignment.listen, &data_plane)?;
    let mut frontend =
        Frontend::bind(listen, &serve_config).await?.for_endpoint(&assignment.endpoint, tls)?;
    frontend.example_secret = Some(secret.clone());
    frontend.targets = SupportedTargets::from_model(&assignment.model);
    let capture = serving.capture.clone().map(DataCapture::new);
    frontend.capture.clone_from(&capture);
    let explainer = serving.explainer.as_deref().cloned().map(Explainer::new).transpose();
    frontend.explainer = explainer.map_err(ServeError::Explainer)?.map(Arc::new);
    frontend.async_queue = Some((assignment.endpoint.clone(), store.clone()));
    let metrics = frontend.metrics.clone();

    let shutdown = CancellationToken::new();
    let wait_for_stop = async || {
        while !control.stop_requested() {
            tokio::time::sleep(STOP_POLL_INTERVAL).await;
        }
    };

    // Each report extends the leader's deadline for this replica's start.
    let (progress_sender, mut progress_receiver) = tokio::sync::mpsc::channel(1);
    let report_progress = async {
        while let Some(activity) = progress_receiver.recv().await {
            let _ = control.report(&RankReport::Busy { activity });
        }
        std::future::pending::<!>().await
    };

    let startup = async {
        let cpu_model = cpu_fallback::load_if_needed(&store, &assignment.model).await?;
        let exec = exec.filter(|_| cpu_model.is_none());

        let server_parts: (_, _, BoxFuture<'_, _>) = match exec {
            Some(exec) => {
                let mut containers = chain.iter().flat_map(|chain| &chain.containers);
                let has_built_in = containers.any(|container| container.artifact.program.is_none());
                let (failure_sender, failure_receiver) = tokio::sync::mpsc::channel(1);
                let context = ReplicaContext {
                    config: serve_config,
                    serving: serving.clone(),
                    store: store.clone(),
                    metrics: frontend.metrics.clone(),
                    gpu: has_built_in
                        .then(|| gpu::open_replica_gpu(&assignment, control))
                        .flatten(),
                    failure_sender,
                    progress_sender: Some(progress_sender),
                };
                let server = ContainerServer::start(
                    frontend,
                    &assignment.model,
                    exec,
                    context,
                    failure_receiver,
                )
                .await?;
                let preferences =
                    if is_transform { Some(server.batch_preferences().await) } else { None };
                (server.address(), preferences, server.run(shutdown.clone()).boxed())
            }
            None => {
                let model = if let Some(model) = cpu_model {
                    model
                } else {
                    let gpu = gpu::open_replica_gpu(&assignment, control);
                    model::load_built_in(&store, &assignment.model, gpu).await?
                };
                let server = ModelServer::start(frontend, serve_config, model)?;
                (
                    server.address(),
                    Some(server.batch_preferences()),
                    server.run(shutdown.clone()).boxed(),
                )
            }
        };
        Ok::<_, ServeError>(server_parts)
    };

    let (address, preferences, mut server_task) = tokio::select! {
        server_parts = startup => server_parts?,
        never = report_progress => match never {},
        // A stop request is an error for a transform, which succeeds only if it has produced all of
        // its output.
        () = wait_for_stop() => return if is_transform { Err(ServeError::Stopped) } else { Ok(()) },
    };

    if let Some((transform, preferences)) = transform.zip(preferences) {
        return tokio::select! {
            result = transform.run(address.port(), preferences, server_task, control) => result,
            () = wait_for_stop() => Err(ServeError::Stopped),
        };
    }

    tokio::select! {
        // The smoke test replays a request that the previous replicas handled. If that crashes the
        // server, report the server's error rather than the test's.
        biased;
        result = &mut server_task => return result.map_err(|error| match assignment.previous_replicas.is_empty() {
            true => error,
            false => ServeError::SmokeTest(error.to_string()),
        }),
        smoke_test_result = smoke_test::run_smoke_test(&assignment.previous_replicas, address, tls, &secret) => smoke_test_result?,
        () = wait_for_stop() => return Ok(()),
    }

    // Discard the smoke test's metrics.
    metrics.take_interval_report();
    let capture_writer =
        capture.clone().map(|capture| CaptureWriter::start(capture, store.clone()));

    let scheme = if tls.is_some() { "https" } else { "http" };
    println!("serving `{}` at {scheme}://{address}", assignment.endpoint);
    control
        .report(&RankReport::Listening { address, fingerprint: String::new() })
        .map_err(|e| ServeError::Server(e.to_string()))?;

    let stop_on_request = async {
        wait_for_stop().await;
        shutdown.cancel();
        std::future::pending::<()>().await;
    };

    // Send errors are ignored: if the worker is gone, this process exits too.
    let report_metrics = || {
        let mut metrics = metrics.take_interval_report();
        metrics.extend(capture.iter().flat_map(|capture| capture.take_metrics()));
        drop(control.report(&RankReport::Measured { metrics }));
    };
    let report_loop = async {
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            report_metrics();
        }
    };

    let result = tokio::select! {
        result = server_task => result,
        () = stop_on_request => Ok(()),
        never = report_loop => never,
    };

    if let Some(capture_writer) = capture_writer {
        capture_writer.finish().await;
    }
    report_metrics();
    result
}

#[cfg(test)]
mod tests {
    use api::config::ClusterConfig;

    use super::*;

    #[test]
    fn a_replica_is_encrypted_wherever_other_hosts_reach_it() {
        let mut config = ClusterConfig::default();
        let address = |text: &str| text.parse::<SocketAddr>().expect("an address");
        let data_plane = DataPlane::from_config(&config);
        let plaintext =
            resolve_listen_address(address("0.0.0.0:9"), &data_plane).expect("on loopback");
        assert_eq!(plaintext, (address("127.0.0.1:9"), None));
        let error = resolve_listen_address(address("10.0.0.1:9"), &data_plane)
            .expect_err("no certificates");
        assert!(error.to_string().contains("10.0.0.1:9"), "{error}");

        config.tls.ca = "ca.pem".into();
        config.worker.data_address = Some(address("10.0.0.2:0").ip());
        let data_plane = DataPlane::from_config(&config);
        let encrypted =
            resolve_listen_address(address("0.0.0.0:9"), &data_plane).expect("encrypted");
        assert_eq!(encrypted, (address("10.0.0.2:9"), Some(&config.tls)));
        let local =
            resolve_listen_address(address("127.0.0.1:9"), &data_plane).expect("on loopback");
        assert_eq!(local, (address("127.0.0.1:9"), None));
    }
}
