//! Builds the `Tenant`: the project information that a worker needs to start a task for that
//! project.

use api::Name;
use api::protocol::tenant::Tenant;

use crate::kinds::team::{closed_locations, roles_enabled, tombstones};
use crate::kinds::{Kind, team};
use crate::permissions::{project_of, project_of_workload};
use crate::records::Records;

/// The placeholder project for a workload that was just deleted. No project has this name, so the
/// task gets no access.
const NO_ACCESS_PROJECT: &str = "_none";

/// Returns a workload's tenant, or `None` while role-based access control is disabled. `url`
/// returns the URL of the cluster's HTTP port.
pub fn for_workload(
    records: &Records,
    workload: &Name,
    url: impl FnOnce() -> String,
) -> Option<Tenant> {
    if !roles_enabled(records) {
        return None;
    }
    let project = project_of_workload(records, workload.as_str());
    Some(Tenant {
        url: url(),
        ..for_project(records, project.as_deref().unwrap_or(NO_ACCESS_PROJECT))
    })
}

/// Returns a project's tenant, without a URL.
pub(crate) fn for_project(records: &Records, project: &str) -> Tenant {
    let mut tenant = Tenant {
        project: project.to_owned(),
        // Deleted buckets count as belonging to other projects.
        other_buckets: tombstones::names(records, team::Bucket::NAME),
        denied_uris: closed_locations::list(records),
        is_strict: team::is_strict(records),
        // When an earlier project with the same name was removed, or 0 if there was none.
        removed_ms: tombstones::read(records, team::Project::NAME, project)
            .map_or(0, |it| it.removed_ms),
        ..Tenant::default()
    };

    for project in team::projects(records) {
        match project.id == tenant.project {
            true => tenant.folders = project.spec.folders,
            false => tenant.other_folders.extend(project.spec.folders),
        }
    }

    for (key, _) in records.list_live(team::Bucket::NAME, "") {
        match project_of(records, team::Bucket::NAME, &key.id).as_ref() == Some(&tenant.project) {
            true => tenant.buckets.push(key.id.clone()),
            false => tenant.other_buckets.push(key.id.clone()),
        }
    }
    tenant
}
