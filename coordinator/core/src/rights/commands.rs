//! The rights that each command needs, and the project that it concerns.

use api::caller::{Front, Proof, Role};
use api::ids::Name;
use api::protocol::command::{Apply, Command};
use api::records::{DEFAULT_PROJECT, KIND_ENDPOINT, KIND_JOB, KIND_MODEL};
use api::spec::Spec;
use api::spec::buckets::bucket_uri;
use api::spec::command::KIND_COMMAND;
use api::tracking::{DEFAULT_EXPERIMENT, KIND_EXPERIMENT, Log};

use super::{Action, Rights, project_of};
use crate::decision::{Denied, Refusal};
use crate::kinds::model::{Approval, Edit, ModelSpec};
use crate::kinds::model_group::{self, ModelGroup};
use crate::kinds::team::{self, Bucket, Key, KeySpec, Project, are_on, removed};
use crate::kinds::{self, KINDS, Kind, run};
use crate::names;
use crate::records::Records;
use crate::text::quoted;
use crate::transaction::RecordKey;

impl Rights {
    /// Decides about a command. Returns the project of what it changes. The answer to one that only reads must still be
    /// confined to what the caller may see.
    ///
    /// # Errors
    /// `Denied`, or `NotFound` if there is nothing to change.
    pub fn allow_command(&self, records: &Records, command: &Command) -> Result<String, Refusal> {
        self.allow(records, Action::Enter)?;
        let whole = |action| {
            self.allow(records, action)?;
            Ok::<_, Refusal>(self.project().to_owned())
        };
        match command {
            Command::Measure { .. }
            | Command::Demand { .. }
            | Command::Queued { .. }
            | Command::RecordAudit { .. }
                if self.are_roles_on && self.caller.proof != Proof::Token =>
            {
                Err(Denied::because("only coordinators send this command").into())
            }
            // Nothing is to be checked, and there is only one project.
            _ if self.is_administrator && records.count(Project::NAME) == 0 => whole(Action::Enter),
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
            | Command::Whoami => whole(Action::Enter),
            Command::Seal { .. } if self.roles.values().any(|role| *role >= Role::Member) => {
                whole(Action::Enter)
            }
            Command::Seal { .. } => self.create(records),
            Command::Submit { spec: Spec::Replicas(replicas), .. } => {
                self.change_or_create(records, KIND_ENDPOINT, replicas.name.as_str())
            }
            Command::Submit { .. } => self.create(records),
            Command::Register { name, .. } => self.change_models(records, name),
            Command::Apply(apply) => self.apply(records, apply),
            Command::Tag { kind, name, .. } | Command::Stop { kind, name } => {
                self.change(records, |records| names::find(records, kind, name))
            }
            Command::Delete { kind, .. } if kind == team::WorkerIdentity::NAME => {
                whole(Action::Administer)
            }
            Command::Delete { kind, name, .. } => {
                let project = self.change(records, |records| names::find(records, kind, name))?;
                if kind == Bucket::NAME {
                    self.allow_bucket(records)?;
                }
                if kind == ModelGroup::NAME && requires_approval(records, name)? {
                    self.allow(records, Action::In(Role::Approver, &project))?;
                }
                Ok(project)
            }
            Command::Resume { name, .. } => self.change(records, |records| {
                let command =
                    |missing| names::find(records, KIND_COMMAND, name).map_err(|_| missing);
                names::find(records, KIND_JOB, name).or_else(command)
            }),
            Command::Adopt(_) | Command::QueueAdopted { .. } => {
                self.allow_adoption()?;
                self.create(records)
            }
            Command::Log(log) => self.log(records, log),
            Command::Experiment(edit) => match &edit.id {
                Some(id) => self.change_or_create(records, KIND_EXPERIMENT, id),
                None => self.create(records),
            },
            _ => whole(Action::Administer),
        }
    }

    /// Decides about adopting a run. The users of another cluster are not those of this one, even with the same names.
    ///
    /// # Errors
    /// If the caller is no administrator.
    pub fn allow_adoption(&self) -> Result<(), Denied> {
        match self.is_administrator {
            true => Ok(()),
            false => Err(Denied::because(
                "only an administrator can adopt a run of another cluster: ask one to resume it",
            )),
        }
    }

    fn create(&self, records: &Records) -> Result<String, Refusal> {
        let project = self.project();
        self.allow(records, Action::In(Role::Member, project)).map_err(|mut denied| {
            if self.roles.values().any(|role| *role >= Role::Member) {
                denied.message.push_str(": choose a project with --project");
            }
            denied
        })?;
        Ok(project.to_owned())
    }

    /// `find` is how the leader finds the record.
    fn change(
        &self,
        records: &Records,
        find: impl Fn(&Records) -> Result<RecordKey, Refusal>,
    ) -> Result<String, Refusal> {
        // The names that a refusal suggests are those of the caller's projects.
        let key =
            find(records).map_err(|all| find(&self.readable(records)).err().unwrap_or(all))?;
        self.allow(records, Action::Record(Role::Member, &key.kind, &key.id))?;
        Ok(project_of(records, &key.kind, &key.id).unwrap_or_else(|| DEFAULT_PROJECT.to_owned()))
    }

    fn change_or_create(&self, records: &Records, kind: &str, id: &str) -> Result<String, Refusal> {
        let key = names::locate(records, kind, id);
        records.sound()?;
        match key {
            Some(key) => self.change(records, |_| Ok(key.clone())),
            None => self.create(records),
        }
    }

    /// All versions with a name belong to one project.
    fn change_models(&self, records: &Records, name: &Name) -> Result<String, Refusal> {
        let has_group = records.get_live(ModelGroup::NAME, name.as_str()).is_some();
        self.change_or_create(
            records,
            if has_group { ModelGroup::NAME } else { KIND_MODEL },
            name.as_str(),
        )
    }

    fn apply(&self, records: &Records, apply: &Apply) -> Result<String, Refusal> {
        let name = apply.name.as_str();
        let project = match apply.kind.as_str() {
            Key::NAME => {
                self.allow_key(records, &api::json::convert(&apply.spec).unwrap_or_default())?;
                DEFAULT_PROJECT.to_owned()
            }
            Bucket::NAME => {
                self.allow_bucket(records)?;
                let bucket = apply.spec["bucket"].as_str().unwrap_or_default();
                let project = self.change_or_create(records, Bucket::NAME, bucket)?;
                // An administrator may hand a bucket over on purpose.
                if self.caller.front == Front::S3 {
                    check_unused(records, &project, bucket)?;
                }
                project
            }
            KIND_MODEL | ModelGroup::NAME => self.change_models(records, &apply.name)?,
            kind if kinds::named(kind).is_some_and(|kind| kind.is_for_administrators()) => {
                self.allow(records, Action::Administer)?;
                project_of(records, kind, name).unwrap_or_else(|| DEFAULT_PROJECT.to_owned())
            }
            kind => self.change_or_create(records, kind, name)?,
        };
        if review(apply).is_some() || lifts_policy(records, apply)? {
            self.allow(records, Action::In(Role::Approver, &project))?;
        }
        Ok(project)
    }

    /// Only the S3 front knows whether a bucket is new. Otherwise a member could take those of the default project.
    fn allow_bucket(&self, records: &Records) -> Result<(), Denied> {
        match self.caller.front {
            Front::S3 => Ok(()),
            _ => self.allow(records, Action::Administer),
        }
    }

    /// No key makes another one that can do more, or for longer.
    fn allow_key(&self, records: &Records, key: &KeySpec) -> Result<(), Denied> {
        if !self.user().is_some_and(|own| key.user.is_empty() || key.user == own) {
            return self.allow(records, Action::Administer);
        }
        let outlives =
            self.expires_ms.is_some_and(|own| key.expires_ms.is_none_or(|new| new > own));
        let why = match self.rate {
            _ if self.is_administrator => return Ok(()),
            Some(_) => "a key with a limited rate cannot create keys: ask an administrator",
            None if outlives => {
                "the new key would expire after the one that you use: shorten --expires, or ask an administrator"
            }
            None => return Ok(()),
        };
        Err(Denied::because(why))
    }

    /// A run and its experiment belong to the same project.
    fn log(&self, records: &Records, log: &Log) -> Result<String, Refusal> {
        let experiment = log.experiment.as_ref().filter(|id| *id != DEFAULT_EXPERIMENT);
        let joined = experiment.map(|id| self.change_or_create(records, KIND_EXPERIMENT, id));
        let joined = joined.transpose()?;
        if log.creates {
            return joined.map_or_else(|| self.create(records), Ok);
        }
        let project =
            self.change(records, |records| run::find(records, &format!("@{}", log.run)))?;
        match joined.filter(|other| *other != project) {
            Some(other) => Err(Refusal::Conflict(format!(
                "run {} belongs to project `{project}`, so it cannot move to an experiment of project `{other}`",
                quoted(&log.run)
            ))),
            None => Ok(project),
        }
    }
}

/// The name of a deleted bucket stays taken while work of another project names it. Its captures or outputs would go to the
/// new owner.
fn check_unused(records: &Records, project: &str, bucket: &str) -> Result<(), Refusal> {
    if removed::read(records, Bucket::NAME, bucket).is_none() {
        return Ok(());
    }
    let addresses = ['/', '"'].map(|end| format!("{}{end}", bucket_uri(bucket)));
    let is_used = KINDS.iter().any(|kind| {
        records.live(kind.name(), "").any(|(_, found)| {
            let text = String::from_utf8_lossy(&found.json);
            addresses.iter().any(|address| text.contains(address.as_str()))
                && kind.listed(&found.json).is_ok_and(|(envelope, row)| {
                    envelope.project() != project && row.ended_ms.is_none()
                })
        })
    });
    match is_used {
        true => Err(Refusal::Conflict(format!(
            "another project still uses the name of its former bucket `{bucket}`: choose another name"
        ))),
        false => Ok(()),
    }
}

fn requires_approval(records: &Records, group: &str) -> Result<bool, Refusal> {
    Ok(model_group::read(records, group)?.is_some_and(|group| group.spec.requires_approval))
}

/// The change of a model, if it is a decision. A new version is pending anyway.
fn review(apply: &Apply) -> Option<Edit> {
    // As the kind reads it, which also accepts an array.
    let spec: ModelSpec =
        api::json::convert(&apply.spec).ok().filter(|_| apply.kind == KIND_MODEL)?;
    let edit = spec.edit?;
    let is_new = edit.version.is_none() && spec.is_registered && !edit.is_automatic;
    let decides = edit.approval? != Approval::Pending || !is_new;
    decides.then_some(edit)
}

fn lifts_policy(records: &Records, apply: &Apply) -> Result<bool, Refusal> {
    let is_off = apply.kind == ModelGroup::NAME && apply.spec["requires_approval"] != true;
    Ok(is_off && requires_approval(records, apply.name.as_str())?)
}

/// Whether a record, such as a pipeline, may make this request. Any member can have written it.
pub(crate) fn check_step(records: &Records, apply: &Apply) -> Result<(), Refusal> {
    let (kind, name) = (&apply.kind, &apply.name);
    if team::has_kind(kind) || kinds::named(kind).is_some_and(|it| it.is_for_administrators()) {
        return Err(Denied::because(format!("a step cannot create or change a {kind}")).into());
    }
    if !are_on(records) {
        return Ok(());
    }
    let decides = match review(apply) {
        // It never overrules a rejection, and without a policy its approval changes nothing.
        Some(edit) if edit.is_automatic => {
            // The version can be one of another group than the request names.
            let version =
                edit.version.as_ref().and_then(|it| names::locate(records, KIND_MODEL, it));
            let group = version.as_ref().and_then(|key| key.id.split(':').next());
            let asks = edit.requires_approval || edit.group.requires_approval;
            match edit.approval == Some(Approval::Pending) {
                true => edit.version.is_some(),
                false => asks || requires_approval(records, group.unwrap_or(name.as_str()))?,
            }
        }
        other => other.is_some(),
    };
    if decides || lifts_policy(records, apply)? {
        return Err(Denied::because(format!(
            "a step cannot decide about the approval of `{name}`: a user with the role approver does that"
        ))
        .into());
    }
    Ok(())
}

/// Whether a project can give this name to a job, a command or a model. They all make versions of one model.
pub(crate) fn check_name(records: &Records, project: &str, name: &Name) -> Result<(), Refusal> {
    if records.count(Project::NAME) == 0 {
        return Ok(());
    }
    for kind in [KIND_JOB, KIND_COMMAND, KIND_MODEL, ModelGroup::NAME] {
        let key = names::locate(records, kind, name.as_str());
        if key.and_then(|key| project_of(records, kind, &key.id)).is_some_and(|it| it != project) {
            let text = format!("another project has a {kind} `{name}`: choose another name");
            return Err(Refusal::Conflict(text));
        }
    }
    Ok(records.sound()?)
}
