//! Authorizes each API command, and determines which project it affects.

use api::caller::{AuthMethod, Frontend, Role};
use api::ids::Name;
use api::protocol::command::{ApplyRequest, Command};
use api::records::{DEFAULT_PROJECT, KIND_JOB, KIND_MODEL};
use api::spec::buckets::bucket_uri;
use api::spec::command::KIND_COMMAND;
use api::tracking::{DEFAULT_EXPERIMENT, KIND_EXPERIMENT, RunEdit};

use super::{AccessRequest, Permissions, project_of};
use crate::decision::{AccessDenied, Rejection};
use crate::kinds::model::{Approval, ModelEdit, ModelSpec};
use crate::kinds::model_group::{self, ModelGroup};
use crate::kinds::team::{self, ApiKey, ApiKeySpec, Bucket, Project, roles_enabled, tombstones};
use crate::kinds::{self, KINDS, Kind, run};
use crate::names;
use crate::records::Records;
use crate::text::quoted;
use crate::transaction::RecordKey;

impl Permissions {
    /// Authorizes a command, and returns the project that it changes. The response to a read-only
    /// command must still be filtered to what the caller may see.
    ///
    /// # Errors
    /// `Denied`, or `NotFound` if there is nothing to change.
    pub fn authorize_command(
        &self,
        records: &Records,
        command: &Command,
    ) -> Result<String, Rejection> {
        self.authorize(records, AccessRequest::AnyUser)?;
        let authorize_global = |action| {
            self.authorize(records, action)?;
            Ok::<_, Rejection>(self.project().to_owned())
        };

        match command {
            Command::Measure { .. }
            | Command::Demand { .. }
            | Command::Queued { .. }
            | Command::RecordAudit { .. }
                if self.are_roles_on && self.caller.auth_method != AuthMethod::Token =>
            {
                Err(AccessDenied::forbidden("only coordinators can send this command").into())
            }
            // Without project records there is only the default project, so an administrator's
            // command needs no lookup.
            _ if self.is_administrator && records.count(Project::NAME) == 0 => {
                authorize_global(AccessRequest::AnyUser)
            }
            // Open to every user.
            Command::Get { .. }
            | Command::List { .. }
            | Command::Query(_)
            | Command::Flight { .. }
            | Command::Workers
            | Command::AllWorkers
            | Command::Queue
            | Command::Cost { .. }
            | Command::StoredRuns { .. }
            | Command::Whoami => authorize_global(AccessRequest::AnyUser),
            // `Seal` encrypts a secret, which a member of any project may do.
            Command::Seal { .. } if self.roles.values().any(|role| *role >= Role::Member) => {
                authorize_global(AccessRequest::AnyUser)
            }
            Command::Seal { .. } => self.authorize_create(records),
            Command::Submit { .. } => self.authorize_create(records),
            Command::Register { name, .. } => self.authorize_model_change(records, name),
            Command::Apply(apply) => self.authorize_apply(records, apply),
            Command::Tag { kind, name, .. } | Command::Stop { kind, name } => {
                self.authorize_change(records, |records| names::find_record(records, kind, name))
            }
            Command::Delete { kind, .. } if kind == team::WorkerIdentity::NAME => {
                authorize_global(AccessRequest::Administer)
            }
            Command::Delete { kind, name, .. } => {
                let project = self
                    .authorize_change(records, |records| names::find_record(records, kind, name))?;
                if kind == Bucket::NAME {
                    self.authorize_bucket_change(records)?;
                }
                if kind == ModelGroup::NAME && requires_approval(records, name)? {
                    self.authorize(records, AccessRequest::InProject(Role::Approver, &project))?;
                }
                Ok(project)
            }
            Command::Resume { name, .. } | Command::Profile { job: name, .. } => self
                .authorize_change(records, |records| {
                    let find_command = |not_found| {
                        names::find_record(records, KIND_COMMAND, name).map_err(|_| not_found)
                    };
                    names::find_record(records, KIND_JOB, name).or_else(find_command)
                }),
            Command::Adopt(_) | Command::QueueAdopted { .. } => {
                self.authorize_adoption()?;
                self.authorize_create(records)
            }
            Command::Log(edit) => self.authorize_log(records, edit),
            Command::Experiment(edit) => match &edit.id {
                Some(id) => self.authorize_change_or_create(records, KIND_EXPERIMENT, id),
                None => self.authorize_create(records),
            },
            _ => authorize_global(AccessRequest::Administer),
        }
    }

    /// Authorizes adopting (taking over) another cluster's run. Owning the run is not enough,
    /// because users of the two clusters are unrelated even if their names match.
    ///
    /// # Errors
    /// Fails unless the caller is an administrator.
    pub fn authorize_adoption(&self) -> Result<(), AccessDenied> {
        match self.is_administrator {
            true => Ok(()),
            false => Err(AccessDenied::forbidden(
                "only an administrator can adopt a run of another cluster: ask one to resume it",
            )),
        }
    }

    fn authorize_create(&self, records: &Records) -> Result<String, Rejection> {
        let project = self.project();
        self.authorize(records, AccessRequest::InProject(Role::Member, project)).map_err(
            |mut denied| {
                if self.roles.values().any(|role| *role >= Role::Member) {
                    denied.message.push_str(": choose a project with --project");
                }
                denied
            },
        )?;
        Ok(project.to_owned())
    }

    /// Authorizes a change to an existing record. `find` must locate it the same way as the leader
    /// does.
    fn authorize_change(
        &self,
        records: &Records,
        find: impl Fn(&Records) -> Result<RecordKey, Rejection>,
    ) -> Result<String, Rejection> {
        // A not-found error may only suggest names from the caller's projects.
        let key = find(records).map_err(|unscoped_error| {
            find(&self.readable_records(records)).err().unwrap_or(unscoped_error)
        })?;
        self.authorize(records, AccessRequest::Record(Role::Member, &key.kind, &key.id))?;
        Ok(project_of(records, &key.kind, &key.id).unwrap_or_else(|| DEFAULT_PROJECT.to_owned()))
    }

    fn authorize_change_or_create(
        &self,
        records: &Records,
        kind: &str,
        id: &str,
    ) -> Result<String, Rejection> {
        let key = names::locate_record(records, kind, id);
        records.check_archive_reads()?;
        match key {
            Some(key) => self.authorize_change(records, |_| Ok(key.clone())),
            None => self.authorize_create(records),
        }
    }

    /// Authorizes a change to a model. All versions of a name belong to one project.
    fn authorize_model_change(&self, records: &Records, name: &Name) -> Result<String, Rejection> {
        let has_group = records.get_live(ModelGroup::NAME, name.as_str()).is_some();
        self.authorize_change_or_create(
            records,
            if has_group { ModelGroup::NAME } else { KIND_MODEL },
            name.as_str(),
        )
    }

    fn authorize_apply(
        &self,
        records: &Records,
        apply: &ApplyRequest,
    ) -> Result<String, Rejection> {
        let name = apply.name.as_str();
        let project = match apply.kind.as_str() {
            ApiKey::NAME => {
                self.authorize_key_creation(
                    records,
                    &api::json::convert(&apply.spec).unwrap_or_default(),
                )?;
                DEFAULT_PROJECT.to_owned()
            }
            Bucket::NAME => {
                self.authorize_bucket_change(records)?;
                let bucket = apply.spec["bucket"].as_str().unwrap_or_default();
                let project = self.authorize_change_or_create(records, Bucket::NAME, bucket)?;
                // Other frontends require an administrator, who may reassign a bucket name on
                // purpose.
                if self.caller.frontend == Frontend::S3 {
                    check_bucket_name_unused(records, &project, bucket)?;
                }
                project
            }
            KIND_MODEL | ModelGroup::NAME => self.authorize_model_change(records, &apply.name)?,
            kind if kinds::by_name(kind).is_some_and(|kind| kind.is_for_administrators()) => {
                self.authorize(records, AccessRequest::Administer)?;
                project_of(records, kind, name).unwrap_or_else(|| DEFAULT_PROJECT.to_owned())
            }
            kind => self.authorize_change_or_create(records, kind, name)?,
        };

        if approval_decision(apply).is_some() || disables_approval_policy(records, apply)? {
            self.authorize(records, AccessRequest::InProject(Role::Approver, &project))?;
        }
        Ok(project)
    }

    /// Requires an administrator unless the request came through the S3 frontend, which alone knows
    /// whether a bucket is new. Otherwise a member could take over the default project's buckets.
    fn authorize_bucket_change(&self, records: &Records) -> Result<(), AccessDenied> {
        match self.caller.frontend {
            Frontend::S3 => Ok(()),
            _ => self.authorize(records, AccessRequest::Administer),
        }
    }

    /// Checks that a new key has no more permissions, and no later expiry, than the caller's.
    fn authorize_key_creation(
        &self,
        records: &Records,
        key: &ApiKeySpec,
    ) -> Result<(), AccessDenied> {
        if !self
            .authenticated_user()
            .is_some_and(|caller_user| key.user.is_empty() || key.user == caller_user)
        {
            return self.authorize(records, AccessRequest::Administer);
        }

        let outlives_caller_key = self.expires_ms.is_some_and(|caller_expiry| {
            key.expires_ms.is_none_or(|new_expiry| new_expiry > caller_expiry)
        });
        let reason = match self.rate_limit {
            _ if self.is_administrator => return Ok(()),
            Some(_) => "a rate-limited key cannot create keys: ask an administrator",
            None if outlives_caller_key => {
                "the new key would expire after your current key: shorten --expires, or ask an administrator"
            }
            None => return Ok(()),
        };
        Err(AccessDenied::forbidden(reason))
    }

    /// Authorizes logging to a run, which must be in the same project as its experiment.
    fn authorize_log(&self, records: &Records, edit: &RunEdit) -> Result<String, Rejection> {
        let experiment = edit.experiment.as_ref().filter(|id| *id != DEFAULT_EXPERIMENT);
        let experiment_project =
            experiment.map(|id| self.authorize_change_or_create(records, KIND_EXPERIMENT, id));
        let experiment_project = experiment_project.transpose()?;
        if edit.create_run {
            return experiment_project.map_or_else(|| self.authorize_create(records), Ok);
        }

        let project = self
            .authorize_change(records, |records| run::find(records, &format!("@{}", edit.run)))?;
        match experiment_project.filter(|other_project| *other_project != project) {
            Some(other_project) => Err(Rejection::Conflict(format!(
                "run {} belongs to project `{project}`, so it cannot move to an experiment of project `{other_project}`",
                quoted(&edit.run)
            ))),
            None => Ok(project),
        }
    }
}

/// Rejects a deleted bucket's name while another project's unfinished work still refers to it.
/// Otherwise that work would write its captured requests or outputs into the new owner's bucket.
fn check_bucket_name_unused(
    records: &Records,
    project: &str,
    bucket: &str,
) -> Result<(), Rejection> {
    if tombstones::read(records, Bucket::NAME, bucket).is_none() {
        return Ok(());
    }

    let uri_patterns = ['/', '"'].map(|terminator| format!("{}{terminator}", bucket_uri(bucket)));
    let is_used = KINDS.iter().any(|kind| {
        records.list_live(kind.name(), "").any(|(_, record)| {
            let json = String::from_utf8_lossy(&record.json);
            uri_patterns.iter().any(|pattern| json.contains(pattern.as_str()))
                && kind.envelope_and_row(&record.json).is_ok_and(|(envelope, row)| {
                    envelope.project() != project && row.ended_ms.is_none()
                })
        })
    });

    match is_used {
        true => Err(Rejection::Conflict(format!(
            "another project still uses the name of its previous bucket `{bucket}`: choose another name"
        ))),
        false => Ok(()),
    }
}

fn requires_approval(records: &Records, group: &str) -> Result<bool, Rejection> {
    Ok(model_group::read(records, group)?.is_some_and(|group| group.spec.requires_approval))
}

/// Returns the model edit if it decides a version's approval status. Marking a new version as
/// pending is not a decision.
fn approval_decision(apply: &ApplyRequest) -> Option<ModelEdit> {
    // Deserialize the spec as the model kind does. Looking up fields by name would miss a spec that
    // is sent as a JSON array.
    let spec: ModelSpec =
        api::json::convert(&apply.spec).ok().filter(|_| apply.kind == KIND_MODEL)?;
    let edit = spec.edit?;
    let is_new_version = edit.version.is_none() && spec.is_registered && !edit.is_automatic;
    let decides_approval = edit.approval? != Approval::Pending || !is_new_version;
    decides_approval.then_some(edit)
}

fn disables_approval_policy(records: &Records, apply: &ApplyRequest) -> Result<bool, Rejection> {
    let sets_policy_off = apply.kind == ModelGroup::NAME && apply.spec["requires_approval"] != true;
    Ok(sets_policy_off && requires_approval(records, apply.name.as_str())?)
}

/// Checks a request that a record makes on its own, such as a pipeline step. Any project member
/// could have written that record, so the request must not need more than the member role.
pub(crate) fn check_step_allowed(records: &Records, apply: &ApplyRequest) -> Result<(), Rejection> {
    let kind = &apply.kind;
    let name = &apply.name;
    if team::is_access_control_kind(kind)
        || kinds::by_name(kind).is_some_and(|it| it.is_for_administrators())
    {
        return Err(
            AccessDenied::forbidden(format!("a step cannot create or change a {kind}")).into()
        );
    }
    if !roles_enabled(records) {
        return Ok(());
    }

    let decides_approval = match approval_decision(apply) {
        // An automatic edit never overrules a rejection. Its approval has an effect only if the
        // model group requires approval.
        Some(edit) if edit.is_automatic => {
            // The version may belong to a different group than the request names.
            let version =
                edit.version.as_ref().and_then(|it| names::locate_record(records, KIND_MODEL, it));
            let group = version.as_ref().and_then(|key| key.id.split(':').next());
            let requests_approval = edit.requires_approval || edit.group.requires_approval;
            match edit.approval == Some(Approval::Pending) {
                true => edit.version.is_some(),
                false => {
                    requests_approval || requires_approval(records, group.unwrap_or(name.as_str()))?
                }
            }
        }
        manual_edit => manual_edit.is_some(),
    };

    if decides_approval || disables_approval_policy(records, apply)? {
        return Err(AccessDenied::forbidden(format!(
            "a step cannot approve or reject `{name}`: that requires a user with the approver role"
        ))
        .into());
    }
    Ok(())
}

/// Checks that a project can give this name to a job, command or model. All three create versions
/// of the same model.
pub(crate) fn check_model_name_available(
    records: &Records,
    project: &str,
    name: &Name,
) -> Result<(), Rejection> {
    if records.count(Project::NAME) == 0 {
        return Ok(());
    }

    for kind in [KIND_JOB, KIND_COMMAND, KIND_MODEL, ModelGroup::NAME] {
        let key = names::locate_record(records, kind, name.as_str());
        if key.and_then(|key| project_of(records, kind, &key.id)).is_some_and(|it| it != project) {
            let message = format!("another project has a {kind} `{name}`: choose another name");
            return Err(Rejection::Conflict(message));
        }
    }
    Ok(records.check_archive_reads()?)
}
