//! Answers the questions about cost and about the rules for old runs and models.

use api::caller::Role;
use api::cleanup::{Item, Rules};
use api::spending::{Report, Request};
use coordinator_core::rights::Rights;
use coordinator_core::{cleanup, spending};
use tonic::Status;

use crate::leader::leadership::Leadership;
use crate::raft_node::RaftHandle;
use crate::rpc::status::refused;

/// Whether the caller may see a project, and has not chosen another one.
fn is_shown(rights: &Rights, project: &str) -> bool {
    let chosen = &rights.caller.project;
    rights.has(Role::Viewer, project) && (chosen.is_empty() || chosen == project)
}

pub(crate) async fn report(
    raft: &RaftHandle,
    leadership: &Leadership,
    rights: Rights,
    request: Request,
) -> Result<Report, Status> {
    let (now, mut idle) = leadership.idle(request.clone()).await?;
    idle.retain(|it| is_shown(&rights, &it.project));
    let records = raft.records();
    let report = store::off_runtime(move || async move {
        spending::report(&records, &request, now, &|project| is_shown(&rights, project))
    });
    Ok(Report { idle, ..report.await.map_err(refused)? })
}

/// What the rules would do now. `tried`: other rules than those of the caller's project.
pub(crate) async fn dry_run(
    raft: &RaftHandle,
    rights: &Rights,
    tried: Rules,
    store_uri: &str,
) -> Result<Vec<Item>, Status> {
    tried.check(store_uri).map_err(Status::invalid_argument)?;
    let mut rules = match tried.is_empty() {
        true => cleanup::rules(&raft.records()),
        false => [(rights.project().to_owned(), tried)].into(),
    };
    rules.retain(|project, _| is_shown(rights, project));
    let found = crate::cleanup::candidates(raft, rules).await;
    let (_, all) = found.map_err(refused)?;
    Ok(all.into_iter().map(|one| one.item).collect())
}
