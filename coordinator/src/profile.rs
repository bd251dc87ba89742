//! Serves `cluster profile`: passes a client's request to the ranks of a running job, and returns
//! their responses. The ranks hold all state, so a new leader can serve the next request.

use std::collections::BTreeSet;
use std::time::Duration;

use api::diagnosis::profile::{
    MAX_PROFILED_RANKS, MAX_PROFILED_STEPS, ProfileProgress, ProfileRequest, ProfileResponse,
};
use api::protocol::session::CURRENT_LEVEL;
use api::records::{Phase, Workload};
use api::{Generation, Rank, WorkloadSpec};
use tonic::Status;

use crate::flight::{FlightLogCollector, RankResponse};
use crate::leader::leadership::{LeaderHandle, RankQuery};

/// A rank responds at once, but a page may have a megabyte. A forwarded request can wait longer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);

/// Sends `request` to `ranks`, or to the job's first ranks if there are none. `generation` is that
/// of the client's earlier requests.
pub(crate) async fn query_profile(
    collector: &FlightLogCollector,
    leadership: &LeaderHandle,
    job: &Workload<WorkloadSpec>,
    generation: Option<Generation>,
    ranks: &BTreeSet<Rank>,
    request: ProfileRequest,
) -> Result<ProfileProgress, Status> {
    if !(1..=MAX_PROFILED_STEPS).contains(&request.steps) {
        return Err(Status::invalid_argument(format!(
            "cannot profile {} steps: expected 1 to {MAX_PROFILED_STEPS}",
            request.steps
        )));
    }
    check_running(job, generation)?;
    let ranks = select_ranks(job, ranks)?;

    let generation = job.status.generation;
    let query = RankQuery::Profile { ranks: ranks.clone(), request };
    let mut responses =
        collector.query_ranks(leadership, &job.id, generation, query, RESPONSE_TIMEOUT).await?;

    let mut pages = Vec::new();
    for rank in &ranks {
        let cannot_profile =
            |reason: &str| format!("cannot profile rank {} of `{}`: {reason}", rank.0, job.id);
        let Some((location, response)) = responses.iter_mut().find(|(it, _)| it.rank == *rank)
        else {
            // A new leader learns of the tasks when their workers reconnect.
            return Err(Status::unavailable(cannot_profile("its worker is not connected")));
        };
        if location.worker_level < CURRENT_LEVEL {
            let reason = format!("upgrade its worker `{}` to this release", location.worker);
            return Err(Status::failed_precondition(cannot_profile(&reason)));
        }

        match response.take() {
            Some(Ok(RankResponse::Profile(ProfileResponse::Recording))) => {}
            Some(Ok(RankResponse::Profile(ProfileResponse::Page(page)))) => pages.push(*page),
            Some(Ok(RankResponse::Profile(ProfileResponse::Refused(reason)))) => {
                return Err(Status::failed_precondition(cannot_profile(&reason)));
            }
            _ => return Err(Status::unavailable(cannot_profile("it does not respond"))),
        }
    }

    let pages = Some(pages).filter(|pages| pages.len() == ranks.len());
    Ok(ProfileProgress { job: job.id.clone(), generation, pages })
}

fn check_running(
    job: &Workload<WorkloadSpec>,
    earlier_generation: Option<Generation>,
) -> Result<(), Status> {
    let Workload { id, status, .. } = job;
    let problem = if !matches!(job.spec, WorkloadSpec::Job(_)) {
        format!(
            "`{id}` runs a program, but only jobs of built-in algorithms can be profiled: use the \
             program's own profiler, such as torch.profiler"
        )
    } else if earlier_generation.is_some_and(|earlier| earlier != status.generation) {
        format!("the ranks of job `{id}` changed during the profile: try again")
    } else if status.phase != Phase::Running {
        format!(
            "only a running job can be profiled, but the state of `{id}` is {}: {}",
            status.phase, status.reason
        )
    } else {
        return Ok(());
    };
    Err(Status::failed_precondition(problem))
}

fn select_ranks(
    job: &Workload<WorkloadSpec>,
    requested: &BTreeSet<Rank>,
) -> Result<BTreeSet<Rank>, Status> {
    let existing: BTreeSet<Rank> = job.status.gang.iter().map(|it| it.rank).collect();
    if let Some(unknown) = requested.difference(&existing).next() {
        return Err(Status::not_found(format!(
            "job `{}` has no rank {}: its ranks are 0 to {}",
            job.id,
            unknown.0,
            existing.len().saturating_sub(1)
        )));
    }

    match requested.len() {
        0 => Ok(existing.into_iter().take(MAX_PROFILED_RANKS).collect()),
        1..=MAX_PROFILED_RANKS => Ok(requested.clone()),
        count => Err(Status::invalid_argument(format!(
            "cannot profile {count} ranks at once: choose at most {MAX_PROFILED_RANKS}"
        ))),
    }
}
