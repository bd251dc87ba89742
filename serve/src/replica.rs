//! The replica process: `cluster replica`, started by a worker for an endpoint or a transform.

use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

use api::ExitClass;
use api::config::{ServeSection, TlsSection};
use api::exec::ModelPlans;
use api::protocol::control::{Control, die_with_parent};
use api::protocol::data_plane::DataPlane;
use api::protocol::session::{Assignment, RankOrder, RankReport};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use crate::capture::{Capture, Writer};
use crate::container::Around;
use crate::container_server::ContainerServer;
use crate::edge::Targets;
use crate::error::ServeError;
use crate::front::Front;
use crate::server::Server;
use crate::transform::{self, Transform};
use crate::{example, gpu, model};

/// The assignment is written before the replica is started; a slow host gets this long.
const ASSIGNMENT_DEADLINE: Duration = Duration::from_secs(60);
/// How often a replica checks whether it was asked to stop.
const STOP_POLL: Duration = Duration::from_millis(100);
/// How often a replica reports its requests.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// Runs one replica until it is asked to stop.
pub fn run_replica() -> ExitCode {
    if let Err(error) = die_with_parent() {
        eprintln!("replica: {error}");
    }
    let (control, orders) = match Control::from_stdin() {
        Ok(parts) => parts,
        Err(error) => {
            eprintln!("error: {error}");
            return ExitCode::from(ExitClass::Usage.code());
        }
    };
    let assignment = match orders.next(ASSIGNMENT_DEADLINE) {
        Ok(assignment) => assignment,
        Err(error) => {
            eprintln!("error: {error}");
            return ExitCode::from(ExitClass::Internal.code());
        }
    };
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let ended = match builder.worker_threads(network_threads(&assignment)).enable_all().build() {
        Ok(runtime) => {
            let ended = runtime.block_on(serve(&control, assignment));
            // A transform may be waiting for the store.
            runtime.shutdown_background();
            ended
        }
        Err(error) => Err(ServeError::Server(format!("cannot start the runtime: {error}"))),
    };
    let Err(error) = ended else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");
    let cause = if let ServeError::Container { error, .. } = &error { &**error } else { &error };
    let retryable = match cause {
        ServeError::Malformed { .. }
        | ServeError::Algorithm(_)
        | ServeError::TooLarge { .. }
        | ServeError::Handler(_)
        | ServeError::Example(_)
        | ServeError::Transform(_)
        | ServeError::Unhealthy { .. }
        | ServeError::Plaintext(_) => false,
        ServeError::Store(error) => !error.is_key_mistake(),
        _ => true,
    };
    let message = error.to_string();
    let report = RankReport::Failed { message, retryable, blames: None, damaged: None };
    // If the worker is gone, the exit code still has the class of the error.
    let _ = control.report(&report);
    ExitCode::from(error.exit_class().code())
}

/// The threads that handle connections. If they only pass requests to a program, more of them cost more in wake-ups than they
/// gain, and take the cores from that program.
fn network_threads(order: &RankOrder) -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    match order {
        RankOrder::Assignment { assignment, exec: Some(ModelPlans::Single(_)), .. } if matches!(&**assignment, Assignment::Serve(serve) if serve.share.is_none()) => {
            cores.div_ceil(4)
        }
        _ => cores,
    }
}

/// Where the replica listens, and with which certificates. `0.0.0.0` means the address at which
/// other hosts reach this one, so that an endpoint can have replicas on many hosts. On loopback it
/// speaks plain HTTP, elsewhere TLS.
fn listener(
    asked: SocketAddr,
    data: &DataPlane,
) -> Result<(SocketAddr, Option<&TlsSection>), ServeError> {
    let ip = if asked.ip().is_unspecified() { data.address } else { asked.ip() };
    let listen = SocketAddr::new(ip, asked.port());
    if ip.is_loopback() {
        return Ok((listen, None));
    }
    let tls = data.tls.as_ref().ok_or(ServeError::Plaintext(listen))?;
    Ok((listen, Some(tls)))
}

async fn serve(control: &Control, order: RankOrder) -> Result<(), ServeError> {
    let RankOrder::Assignment { assignment, store, serve: section, data, exec, secret, reach } =
        order
    else {
        return Err(ServeError::Server("the first order is not an assignment".into()));
    };
    let Assignment::Serve(assignment) = *assignment else {
        return Err(ServeError::Server("this assignment is not for a replica".into()));
    };
    if let Some(reach) = reach {
        store::reach::limit(*reach);
    }
    let (serving, chain) = (&assignment.serving, assignment.model.chain.as_deref());
    let section = ServeSection {
        threads: serving.threads.unwrap_or(section.threads),
        batch_max: serving.batch_max.unwrap_or(section.batch_max),
        ..section
    };
    let (section, transform) = match assignment.share.clone() {
        Some(_) if chain.is_some_and(|chain| chain.is_direct && chain.containers.len() > 1) => {
            let text = "the containers of this model are called directly, but a transform needs them in series";
            return Err(ServeError::Transform(text.into()));
        }
        Some(_) if assignment.model.places().next().is_some() => {
            let text = "this model stands for many, but a transform needs a single one: give it one of them";
            return Err(ServeError::Transform(text.into()));
        }
        Some(share) => {
            let opened = Transform::open(*share, assignment.generation, &store).await?;
            (transform::unlimited(section), Some(opened))
        }
        None => (section, None),
    };
    let is_batch = transform.is_some();
    let (listen, tls) = listener(assignment.listen, &data)?;
    let mut front = Front::bind(listen, &section).await?.of_endpoint(&assignment.endpoint, tls)?;
    front.secret = Some(secret.clone());
    front.targets = Targets::of(&assignment.model);
    let capture = serving.capture.clone().map(Capture::new);
    front.capture.clone_from(&capture);
    front.queues = Some((assignment.endpoint.clone(), store.clone()));
    let metrics = front.metrics.clone();
    let shutdown = CancellationToken::new();
    let stopped = async || {
        while !control.stop_requested() {
            tokio::time::sleep(STOP_POLL).await;
        }
    };
    let start = async {
        let started: (_, _, BoxFuture<'_, _>) = match exec {
            Some(exec) => {
                let mut members = chain.iter().flat_map(|chain| &chain.containers);
                let has_built_in = members.any(|member| member.fact.program.is_none());
                let (failed, ended) = tokio::sync::mpsc::channel(1);
                let around = Around {
                    section,
                    serving: serving.clone(),
                    store: store.clone(),
                    metrics: front.metrics.clone(),
                    gpu: has_built_in.then(|| gpu::of_replica(&assignment, control)).flatten(),
                    failed,
                };
                let model = (&assignment.model, exec);
                let server = ContainerServer::start(front, model, around, ended).await?;
                let preferences = if is_batch { Some(server.preferences().await) } else { None };
                (server.address(), preferences, server.run(shutdown.clone()).boxed())
            }
            None => {
                let gpu = gpu::of_replica(&assignment, control);
                let model = model::load(&store, &assignment.model, gpu).await?;
                let server = Server::start(front, section, model)?;
                (server.address(), Some(server.preferences()), server.run(shutdown.clone()).boxed())
            }
        };
        Ok::<_, ServeError>(started)
    };
    let (address, preferences, mut running) = tokio::select! {
        started = start => started?,
        // The process of a transform succeeds only with all its answers.
        () = stopped() => return if is_batch { Err(ServeError::Stopped) } else { Ok(()) },
    };
    if let Some((transform, preferences)) = transform.zip(preferences) {
        return tokio::select! {
            ended = transform.run((address.port(), preferences), running, control) => ended,
            () = stopped() => Err(ServeError::Stopped),
        };
    }
    tokio::select! {
        // The request can end the server.
        biased;
        ended = &mut running => return ended.map_err(|error| match assignment.former.is_empty() {
            true => error,
            false => ServeError::Example(error.to_string()),
        }),
        checked = example::check(&assignment.former, address, tls, &secret) => checked?,
        () = stopped() => return Ok(()),
    }
    // The example is no request of a user.
    metrics.take_interval();
    let writer = capture.clone().map(|capture| Writer::start(capture, store.clone()));
    let scheme = if tls.is_some() { "https" } else { "http" };
    println!("serving `{}` at {scheme}://{address}", assignment.endpoint);
    control
        .report(&RankReport::Listening { address, fingerprint: String::new() })
        .map_err(|e| ServeError::Server(e.to_string()))?;
    let stop = async {
        stopped().await;
        shutdown.cancel();
        std::future::pending::<()>().await;
    };
    // If the worker is gone, this process ends too.
    let report = || {
        let mut metrics = metrics.take_interval();
        metrics.extend(capture.iter().flat_map(|capture| capture.take_interval()));
        drop(control.report(&RankReport::Measured { metrics }));
    };
    let reporting = async {
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            report();
        }
    };
    let ended = tokio::select! {
        ended = running => ended,
        () = stop => Ok(()),
        never = reporting => never,
    };
    if let Some(writer) = writer {
        writer.finish().await;
    }
    report();
    ended
}

#[cfg(test)]
mod tests {
    use api::config::ClusterConfig;

    use super::*;

    #[test]
    fn a_replica_is_encrypted_wherever_other_hosts_reach_it() {
        let mut config = ClusterConfig::default();
        let asked = |text: &str| text.parse::<SocketAddr>().expect("an address");
        let data = DataPlane::of(&config);
        let open = listener(asked("0.0.0.0:9"), &data).expect("on loopback");
        assert_eq!(open, (asked("127.0.0.1:9"), None));
        let error = listener(asked("10.0.0.1:9"), &data).expect_err("no certificates");
        assert!(error.to_string().contains("10.0.0.1:9"), "{error}");
        config.tls.ca = "ca.pem".into();
        config.worker.data_address = Some(asked("10.0.0.2:0").ip());
        let data = DataPlane::of(&config);
        let closed = listener(asked("0.0.0.0:9"), &data).expect("encrypted");
        assert_eq!(closed, (asked("10.0.0.2:9"), Some(&config.tls)));
        let local = listener(asked("127.0.0.1:9"), &data).expect("on loopback");
        assert_eq!(local, (asked("127.0.0.1:9"), None));
    }
}
