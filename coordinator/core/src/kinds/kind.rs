//! What a kind of records defines.

use std::collections::BTreeMap;

use api::ids::Name;
use api::json::convert;
use api::protocol::command::Apply;
use api::records::{AnyRecord, Phase, Record};
use api::spec::Spec;
use api::spec::address::{self, Address};
use api::spec::command::SourceId;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::hooks::Hooks;
use super::links::Links;
use super::view::View;
use crate::decision::{Millis, Refusal, Task};
use crate::transaction::RecordKey;

/// A record of the kind `K`.
pub type RecordOf<K> = Record<<K as Kind>::Spec, <K as Kind>::Status>;

/// A record without its specification and status.
pub type Envelope = Record<IgnoredAny, IgnoredAny>;

/// A kind of records. All its functions are pure.
pub trait Kind: Sized + Sync {
    /// Its name in keys, commands and messages.
    const NAME: &'static str;
    /// The format in which this release writes its records.
    const FORMAT: u32 = 1;
    /// The columns of [`Kind::row`]. One that ends with a dot stands for all that begin with it.
    const COLUMNS: &'static [&'static str] = &[];
    /// Whether it has a [`Kind::reconcile`].
    const IS_ACTIVE: bool = true;
    /// Whether a record that has not changed for a while leaves Raft, although it has not ended.
    const IS_ARCHIVED_WHEN_IDLE: bool = false;
    /// Whether users can change a record of it that another record has created.
    const IS_OPEN_TO_USERS: bool = false;
    /// Whether only administrators can create, change and delete its records.
    const IS_FOR_ADMINISTRATORS: bool = false;
    /// What several are called, unless that is its name with an `s`.
    const PLURAL: Option<&'static str> = None;
    /// What it is for, and the commands that create the first one.
    const FIRST: [&'static str; 2] = [
        "They appear here when a command, SageMaker's API or MLflow's creates them.",
        "cluster --help",
    ];
    /// Its special cases in the leader.
    const HOOKS: &'static Hooks = &Hooks::NONE;
    /// What users ask for.
    type Spec: Serialize + DeserializeOwned;
    /// What has become of it.
    type Status: Serialize + DeserializeOwned + Default;

    /// The id of the record that a request creates or changes. A kind with versions answers `NAME:VERSION`.
    fn id(name: &Name, _spec: &Self::Spec, _view: &View<'_>) -> Result<String, Refusal> {
        Ok(name.to_string())
    }

    /// Checks the specification of a record that is created or changed, and fills in defaults. `former`: the record
    /// before the change.
    fn admit(
        _record: &mut RecordOf<Self>,
        _former: Option<&RecordOf<Self>>,
        _view: &View<'_>,
    ) -> Result<(), Refusal> {
        Ok(())
    }

    /// Turns a record in an earlier `format` into one in the next format.
    fn upgrade(_format: u32, record: Value) -> serde_json::Result<Value> {
        Ok(record)
    }

    /// What lists filter and sort by, besides the envelope. By default, the record only describes something.
    fn row(record: &RecordOf<Self>) -> Row {
        Row::of_description(record.created_ms)
    }

    /// What it was made from, and what it has made.
    fn links(_record: &RecordOf<Self>) -> Links {
        Links::default()
    }

    /// The copies of folders in the store that it needs, also for a rerun after its end. Old ones are deleted otherwise.
    fn sources(_record: &RecordOf<Self>) -> Vec<SourceId> {
        Vec::new()
    }

    /// Moves the status one step towards the specification, and says what else is to be done. It looks at what is, not
    /// at what has happened, so a new leader simply calls it again.
    ///
    /// The leader calls it when the record, a child or a record that it has read changes, when a task has ended, and
    /// at the time that it has asked for. The status and the actions are committed together.
    fn reconcile(_record: &mut RecordOf<Self>, _view: &View<'_>) -> Plan {
        Plan::default()
    }
}

/// What lists know about a record, besides its envelope.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Row {
    /// Its state. A record that only describes something has succeeded.
    pub phase: Phase,
    /// Why it is in this state.
    pub reason: String,
    /// When it was created.
    pub created_ms: u64,
    /// When it ended. From then on, only a user can change it; until then, the leader keeps looking at it.
    pub ended_ms: Option<u64>,
    /// Numbers and texts, by the names in [`Kind::COLUMNS`]. Fronts show `done` and `total` as progress.
    pub columns: BTreeMap<String, Value>,
}

impl Row {
    /// A row without columns.
    pub(super) fn new(phase: Phase, reason: &str, created_ms: u64, ended_ms: Option<u64>) -> Self {
        Self { phase, reason: reason.to_owned(), created_ms, ended_ms, columns: BTreeMap::new() }
    }

    /// The row of a record that only describes something.
    pub(super) fn of_description(created_ms: u64) -> Self {
        Self::new(Phase::Succeeded, "created", created_ms, Some(created_ms))
    }

    /// The same with more columns.
    pub(super) fn with(
        mut self,
        columns: impl IntoIterator<Item = (impl ToString, Value)>,
    ) -> Self {
        self.columns.extend(columns.into_iter().map(|(name, value)| (name.to_string(), value)));
        self
    }
}

/// What is to be done for a record.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// Changes of its children. If the leader refuses one, it makes none, and asks again with [`View::refusal`].
    pub actions: Vec<Action>,
    /// The slow work that it needs. The leader starts what is new, and forgets what is no longer named.
    pub tasks: Vec<Task>,
    /// When to look at it again, even if nothing has changed.
    pub wake: Option<Millis>,
    /// If it is being deleted: its record must stay for now.
    pub holds: bool,
    /// Its record is removed. Its children, which must have ended, stay.
    pub is_over: bool,
    /// If it is being deleted: the folder in the store that is deleted with it.
    pub folder: Option<String>,
    /// If it is being deleted: it has folders in the store like a workload, which are deleted with it.
    pub owns_folders: bool,
}

/// A change of a child. New children get the user, the project and the tags of their parent.
#[derive(Clone, Debug)]
pub enum Action {
    /// Starts a workload, or changes the replicas that have this name.
    Submit(Spec),
    /// Creates or changes a record of another kind.
    Apply(Apply),
    /// The same for a record that is no child, such as an endpoint: it outlives this one, and users can change it.
    ApplyUnowned(Apply),
    /// Starts a command again that has ended, with this specification. It finds what it has saved.
    Resume(RecordKey, Spec),
    /// Stops a child.
    Stop(RecordKey),
    /// Stops a child, or deletes it if it has ended.
    Delete(RecordKey),
}

/// A [`Kind`] whose types the caller does not know.
#[allow(missing_docs, reason = "see `Kind`")]
pub trait AnyKind: Sync {
    fn name(&self) -> &'static str;
    fn format(&self) -> u32;
    fn columns(&self) -> &'static [&'static str];
    fn is_active(&self) -> bool;
    fn is_archived_when_idle(&self) -> bool;
    fn is_open_to_users(&self) -> bool;
    fn is_for_administrators(&self) -> bool;
    fn plural(&self) -> Option<&'static str>;
    fn first(&self) -> [&'static str; 2];
    fn hooks(&self) -> &'static Hooks;
    fn id(&self, name: &Name, spec: &Value, view: &View<'_>) -> Result<String, Refusal>;
    /// The status of a new record is `null`.
    fn admit(
        &self,
        record: &AnyRecord,
        former: Option<&AnyRecord>,
        view: &View<'_>,
    ) -> Result<AnyRecord, Refusal>;
    /// A stored record in the present format. `None`: it has this format already.
    fn upgrade(&self, json: &[u8]) -> serde_json::Result<Option<Vec<u8>>>;
    fn row(&self, json: &[u8]) -> serde_json::Result<Row>;
    /// What lists know about a record. If only its envelope can be read, the error is its reason.
    fn listed(&self, json: &[u8]) -> serde_json::Result<(Envelope, Row)>;
    fn links(&self, json: &[u8]) -> serde_json::Result<Links>;
    fn sources(&self, json: &[u8]) -> serde_json::Result<Vec<SourceId>>;
    /// Those of a record that does not exist yet.
    fn sources_of_spec(&self, name: &Name, spec: &Value) -> Vec<SourceId>;
    /// The addresses in a specification.
    fn addresses(&self, spec: &Value) -> serde_json::Result<Vec<Address>>;
    /// Also returns the new status.
    fn reconcile(&self, record: &AnyRecord, view: &View<'_>) -> serde_json::Result<(Value, Plan)>;
}

impl<K: Kind> AnyKind for K {
    fn name(&self) -> &'static str {
        K::NAME
    }

    fn format(&self) -> u32 {
        K::FORMAT
    }

    fn columns(&self) -> &'static [&'static str] {
        K::COLUMNS
    }

    fn is_active(&self) -> bool {
        K::IS_ACTIVE
    }

    fn is_archived_when_idle(&self) -> bool {
        K::IS_ARCHIVED_WHEN_IDLE
    }

    fn is_open_to_users(&self) -> bool {
        K::IS_OPEN_TO_USERS
    }

    fn is_for_administrators(&self) -> bool {
        K::IS_FOR_ADMINISTRATORS
    }

    fn plural(&self) -> Option<&'static str> {
        K::PLURAL
    }

    fn first(&self) -> [&'static str; 2] {
        K::FIRST
    }

    fn hooks(&self) -> &'static Hooks {
        K::HOOKS
    }

    fn id(&self, name: &Name, spec: &Value, view: &View<'_>) -> Result<String, Refusal> {
        let invalid = |error| Refusal::Invalid(format!("{} `{name}`: {error}", K::NAME));
        K::id(name, &convert(spec).map_err(invalid)?, view)
    }

    fn admit(
        &self,
        record: &AnyRecord,
        former: Option<&AnyRecord>,
        view: &View<'_>,
    ) -> Result<AnyRecord, Refusal> {
        let invalid = |error| Refusal::Invalid(format!("{} `{}`: {error}", K::NAME, record.name));
        let mut filled = record.clone();
        if former.is_none() {
            filled.status = serde_json::to_value(K::Status::default()).map_err(invalid)?;
        }
        let mut typed: RecordOf<K> = convert(&filled).map_err(invalid)?;
        let former: Option<RecordOf<K>> = former.map(convert).transpose().map_err(invalid)?;
        K::admit(&mut typed, former.as_ref(), view)?;
        serde_json::to_value(&typed).and_then(serde_json::from_value).map_err(invalid)
    }

    fn upgrade(&self, json: &[u8]) -> serde_json::Result<Option<Vec<u8>>> {
        #[derive(Deserialize)]
        struct Numbered {
            format: Option<u32>,
        }
        let found = serde_json::from_slice::<Numbered>(json)?.format.unwrap_or(1);
        if found > K::FORMAT {
            let text = format!("it has format {found}, expected at most {}", K::FORMAT);
            return Err(serde::de::Error::custom(text));
        }
        if found == K::FORMAT {
            return Ok(None);
        }
        let upgrade = |record, format| K::upgrade(format, record);
        let record = (found..K::FORMAT).try_fold(serde_json::from_slice(json)?, upgrade)?;
        let record = RecordOf::<K> { format: K::FORMAT, ..convert::<RecordOf<K>>(&record)? };
        serde_json::to_vec(&record).map(Some)
    }

    fn row(&self, json: &[u8]) -> serde_json::Result<Row> {
        Ok(K::row(&serde_json::from_slice(json)?))
    }

    fn listed(&self, json: &[u8]) -> serde_json::Result<(Envelope, Row)> {
        let typed: RecordOf<K> = match serde_json::from_slice(json) {
            Ok(typed) => typed,
            Err(error) => {
                let reason = format!("its record cannot be read: {error}");
                return Ok((serde_json::from_slice(json)?, Row { reason, ..Row::default() }));
            }
        };
        let mut row = K::row(&typed);
        row.columns.extend(K::links(&typed).columns());
        let project = typed.project.clone();
        let Record { format, id, name, owner, tags, parent, created_ms, revision, desired, .. } =
            typed;
        let rest = Record { project, ..Record::of(id, name, IgnoredAny, IgnoredAny) };
        Ok((Record { format, owner, tags, parent, created_ms, revision, desired, ..rest }, row))
    }

    fn links(&self, json: &[u8]) -> serde_json::Result<Links> {
        Ok(K::links(&serde_json::from_slice(json)?))
    }

    fn sources(&self, json: &[u8]) -> serde_json::Result<Vec<SourceId>> {
        Ok(K::sources(&serde_json::from_slice(json)?))
    }

    fn sources_of_spec(&self, name: &Name, spec: &Value) -> Vec<SourceId> {
        let record = |spec| Record::of(name.to_string(), name.clone(), spec, K::Status::default());
        convert(spec).map_or_else(|_| Vec::new(), |spec| K::sources(&record(spec)))
    }

    fn addresses(&self, spec: &Value) -> serde_json::Result<Vec<Address>> {
        address::of(&convert::<K::Spec>(spec)?)
    }

    fn reconcile(&self, record: &AnyRecord, view: &View<'_>) -> serde_json::Result<(Value, Plan)> {
        let mut typed: RecordOf<K> = convert(record)?;
        let plan = K::reconcile(&mut typed, view);
        Ok((serde_json::to_value(typed.status)?, plan))
    }
}
