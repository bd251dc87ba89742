//! What a worker must know of the project for which it starts a task.

use api::Name;
use api::protocol::tenant::Tenant;

use crate::kinds::team::{are_on, places, removed};
use crate::kinds::{Kind, team};
use crate::records::Records;
use crate::rights::{project_of, project_of_workload};

/// For a workload that was deleted just now. No project has this name, so its task gets nothing.
const NOBODY: &str = "_none";

/// `None` while roles are off. `url` gives that of the HTTP port.
pub fn of(records: &Records, workload: &Name, url: impl FnOnce() -> String) -> Option<Tenant> {
    if !are_on(records) {
        return None;
    }
    let project = project_of_workload(records, workload.as_str());
    Some(Tenant { url: url(), ..of_project(records, project.as_deref().unwrap_or(NOBODY)) })
}

/// The same without a URL.
pub(crate) fn of_project(records: &Records, project: &str) -> Tenant {
    let mut tenant = Tenant {
        project: project.to_owned(),
        other_buckets: removed::names(records, team::Bucket::NAME),
        closed: places::all(records),
        is_strict: team::is_strict(records),
        removed_ms: removed::read(records, team::Project::NAME, project).map_or(0, |it| it.ms),
        ..Tenant::default()
    };
    for project in team::projects(records) {
        match project.id == tenant.project {
            true => tenant.folders = project.spec.folders,
            false => tenant.other_folders.extend(project.spec.folders),
        }
    }
    for (key, _) in records.live(team::Bucket::NAME, "") {
        match project_of(records, team::Bucket::NAME, &key.id).as_ref() == Some(&tenant.project) {
            true => tenant.buckets.push(key.id.clone()),
            false => tenant.other_buckets.push(key.id.clone()),
        }
    }
    tenant
}
