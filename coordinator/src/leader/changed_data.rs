//! Refuses to resume a command workload on other data than it last ran with. A job needs no such
//! check, because its ranks compare their data with the checkpoint.

use std::sync::Arc;
use std::time::Duration;

use api::config::StoreSection;
use api::records::{Phase, Workload};
use api::{Name, WorkloadSpec};
use coordinator_core::kinds::parent_hooks;
use coordinator_core::{Records, tenant};
use store::DataChanges;
use tonic::Status;

use crate::task_handlers::TaskHandlers;

/// Slightly shorter than the client's own timeout.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(15);

/// Checks the data with which a workload of this cluster would resume. Reads them with the
/// permissions of its project.
pub(super) async fn check_workload(
    records: Arc<Records>,
    handlers: TaskHandlers,
    store_config: StoreSection,
    workload: Workload<WorkloadSpec>,
    new_spec: Option<WorkloadSpec>,
) -> Result<(), Status> {
    let will_restart = matches!(workload.status.phase, Phase::Stopped | Phase::Failed);
    let expects_corrections = parent_hooks(workload.parent.as_ref()).resumes_on_changed_data;
    if !matches!(workload.spec, WorkloadSpec::Command(_)) || !will_restart || expects_corrections {
        return Ok(());
    }

    let name = workload.name.clone();
    let tenant = tenant::for_workload(&records, &workload.id, String::new);
    let confinement = store::run_off_runtime(move || async move {
        tenant.map(|tenant| Arc::new(handlers.confinement(records, handlers.access_scope(&tenant))))
    })
    .await;
    let comparison = store::run_off_runtime_confined(confinement, move || async move {
        let new_spec = new_spec.as_ref().unwrap_or(&workload.spec);
        let datasets = &workload.status.tracking.datasets;
        store::find_data_changes(&workload.spec, datasets, new_spec, &store_config).await
    });

    let changes = tokio::time::timeout(COMPARISON_TIMEOUT, comparison).await.unwrap_or_else(|_| {
        let seconds = COMPARISON_TIMEOUT.as_secs();
        let problem = format!("cannot check within {seconds} s whether its data have changed");
        DataChanges { unchecked: vec![problem], ..DataChanges::default() }
    });
    require_unchanged(&name, changes)
}

/// Fails unless every channel is known to be unchanged.
pub(super) fn require_unchanged(name: &Name, changes: DataChanges) -> Result<(), Status> {
    let remedy = match (changes.changed.is_empty(), changes.unchecked.is_empty()) {
        (true, true) => return Ok(()),
        (true, false) => "if you know that the data are the same,",
        (false, _) => "restore the data, or",
    };
    let problems = [changes.changed, changes.unchecked].concat().join("; ");
    Err(Status::failed_precondition(format!(
        "cannot resume `{name}`: {problems}; {remedy} use `cluster resume` with --allow-changed-data"
    )))
}
