//! Serves cost reports, and previews of the cleanup rules for old runs and models.

use api::caller::Role;
use api::cleanup::{CleanupCandidate, CleanupRules};
use api::spending::{SpendingQuery, SpendingReport};
use coordinator_core::permissions::Permissions;
use coordinator_core::{cleanup, spending};
use tonic::Status;

use crate::leader::leadership::LeaderHandle;
use crate::raft_node::RaftHandle;
use crate::rpc::status::rejection_status;

/// Returns whether the caller may see a project and has not selected another one.
fn is_project_visible(permissions: &Permissions, project: &str) -> bool {
    let selected_project = &permissions.caller.project;
    permissions.has_role(Role::Viewer, project)
        && (selected_project.is_empty() || selected_project == project)
}

pub(crate) async fn report(
    raft: &RaftHandle,
    leadership: &LeaderHandle,
    permissions: Permissions,
    request: SpendingQuery,
) -> Result<SpendingReport, Status> {
    let (now, mut idle_resources) = leadership.list_idle(request.clone()).await?;
    idle_resources.retain(|it| is_project_visible(&permissions, &it.project));

    let records = raft.records();
    let report = store::run_off_runtime(move || async move {
        spending::build_report(&records, &request, now, &|project| {
            is_project_visible(&permissions, project)
        })
    });
    Ok(SpendingReport { idle_resources, ..report.await.map_err(rejection_status)? })
}

/// Returns the items that the cleanup rules would affect now. Non-empty `proposed_rules` are
/// previewed on the caller's project instead of the stored rules.
pub(crate) async fn preview_cleanup(
    raft: &RaftHandle,
    permissions: &Permissions,
    proposed_rules: CleanupRules,
    store_uri: &str,
) -> Result<Vec<CleanupCandidate>, Status> {
    proposed_rules.check(store_uri).map_err(Status::invalid_argument)?;

    let mut rules = match proposed_rules.is_empty() {
        true => cleanup::rules_by_project(&raft.records()),
        false => [(permissions.project().to_owned(), proposed_rules)].into(),
    };
    rules.retain(|project, _| is_project_visible(permissions, project));

    let result = crate::cleanup::find_candidates(raft, rules).await;
    let (_, candidates) = result.map_err(rejection_status)?;
    Ok(candidates.into_iter().map(|candidate| candidate.item).collect())
}
