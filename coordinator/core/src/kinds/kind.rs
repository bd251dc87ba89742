//! The [`Kind`] trait, which defines how one type of user-visible record (a model, an endpoint,
//! ...) is validated, listed and reconciled.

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

/// A type of record. All of the trait's functions must be pure.
pub trait Kind: Sized + Sync {
    /// The kind's name in keys, commands and messages.
    const NAME: &'static str;
    /// The format version in which this release writes the records.
    const FORMAT: u32 = 1;
    /// The columns of [`Kind::row`]. A name that ends with a dot covers all columns with that
    /// prefix.
    const COLUMNS: &'static [&'static str] = &[];
    /// Whether the kind implements [`Kind::reconcile`].
    const IS_ACTIVE: bool = true;
    /// Whether a record that has not changed for a while leaves Raft, although it has not ended.
    const IS_ARCHIVED_WHEN_IDLE: bool = false;
    /// Whether users can change a record of this kind that another record created.
    const IS_OPEN_TO_USERS: bool = false;
    /// Whether only administrators can create, change and delete its records.
    const IS_FOR_ADMINISTRATORS: bool = false;
    /// The plural name, if it is not the name plus `s`.
    const PLURAL: Option<&'static str> = None;
    /// Help for a user who has no such records yet: a description, and the commands that create the
    /// first one.
    const FIRST: [&'static str; 2] = [
        "They appear here when a command, SageMaker's API or MLflow's creates them.",
        "cluster --help",
    ];
    /// The kind's special cases in the leader.
    const HOOKS: &'static Hooks = &Hooks::NONE;
    /// The desired state, as requested by the user.
    type Spec: Serialize + DeserializeOwned;
    /// The observed state.
    type Status: Serialize + DeserializeOwned + Default;

    /// Returns the id of the record that a request creates or changes. A versioned kind returns
    /// `NAME:VERSION`.
    fn id(name: &Name, _spec: &Self::Spec, _view: &View<'_>) -> Result<String, Refusal> {
        Ok(name.to_string())
    }

    /// Validates the specification of a new or changed record, and fills in defaults. `_previous`
    /// is the record before the change.
    fn admit(
        _record: &mut RecordOf<Self>,
        _former: Option<&RecordOf<Self>>,
        _view: &View<'_>,
    ) -> Result<(), Refusal> {
        Ok(())
    }

    /// Converts a record from an earlier format version to the next one.
    fn upgrade(_format: u32, record: Value) -> serde_json::Result<Value> {
        Ok(record)
    }

    /// Returns the fields that lists filter and sort by, besides the envelope. The default suits a
    /// passive record.
    fn row(record: &RecordOf<Self>) -> Row {
        Row::of_description(record.created_ms)
    }

    /// Returns the record's lineage: its inputs and outputs.
    fn links(_record: &RecordOf<Self>) -> Links {
        Links::default()
    }

    /// Returns the source folders in the store that the record needs, including for a rerun after
    /// it ends. Old folders that no record needs are deleted.
    fn sources(_record: &RecordOf<Self>) -> Vec<SourceId> {
        Vec::new()
    }

    /// Moves the status one step towards the specification, and returns any other work to do. This
    /// depends only on current state, not on past events, so a new leader simply calls it again.
    ///
    /// The leader calls this when the record, a child or a record that it read changes, when a task
    /// ends, and at the requested wake time. The status and the actions are committed together.
    fn reconcile(_record: &mut RecordOf<Self>, _view: &View<'_>) -> Plan {
        Plan::default()
    }
}

/// The fields of a record that lists use, besides its envelope.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Row {
    /// The record's phase. A passive record counts as succeeded.
    pub phase: Phase,
    /// Why the record is in this phase.
    pub reason: String,
    /// When the record was created.
    pub created_ms: u64,
    /// When the record ended. Until then the leader keeps reconciling it; afterwards only a user
    /// can change it.
    pub ended_ms: Option<u64>,
    /// Numbers and strings, keyed by the names in [`Kind::COLUMNS`]. Frontends show `done` and
    /// `total` as progress.
    pub columns: BTreeMap<String, Value>,
}

impl Row {
    /// Creates a row without columns.
    pub(super) fn new(phase: Phase, reason: &str, created_ms: u64, ended_ms: Option<u64>) -> Self {
        Self { phase, reason: reason.to_owned(), created_ms, ended_ms, columns: BTreeMap::new() }
    }

    /// Creates the row for a passive record, which only stores data and runs nothing.
    pub(super) fn of_description(created_ms: u64) -> Self {
        Self::new(Phase::Succeeded, "created", created_ms, Some(created_ms))
    }

    /// Adds columns to the row.
    pub(super) fn with(
        mut self,
        columns: impl IntoIterator<Item = (impl ToString, Value)>,
    ) -> Self {
        self.columns.extend(columns.into_iter().map(|(name, value)| (name.to_string(), value)));
        self
    }
}

/// The work that [`Kind::reconcile`] requests for a record.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// Changes to the record's children. If the leader refuses one, it applies none and reconciles
    /// again with [`View::refusal`] set.
    pub actions: Vec<Action>,
    /// The background tasks that the record needs. The leader starts new ones and forgets those no
    /// longer listed.
    pub tasks: Vec<Task>,
    /// When to reconcile again, even if nothing has changed.
    pub wake: Option<Millis>,
    /// During deletion: whether the record must stay for now.
    pub holds: bool,
    /// Whether to remove the record. Its children, which must have ended, are kept.
    pub is_over: bool,
    /// During deletion: the store folder to delete with the record.
    pub folder: Option<String>,
    /// During deletion: whether the record has store folders like a workload's, which are deleted
    /// with it.
    pub owns_folders: bool,
}

/// A change to a child record. New children inherit their parent's user, project and tags.
#[derive(Clone, Debug)]
pub enum Action {
    /// Starts a workload, or changes the replicas that have this name.
    Submit(Spec),
    /// Creates or changes a record of another kind.
    Apply(Apply),
    /// Like `Apply`, but for a record that is not a child, such as an endpoint: it outlives this
    /// record, and users can change it.
    ApplyUnowned(Apply),
    /// Restarts an ended command with this specification. The command keeps its saved files.
    Resume(RecordKey, Spec),
    /// Stops a child.
    Stop(RecordKey),
    /// Stops a child, or deletes it if it has ended.
    Delete(RecordKey),
}

/// A type-erased [`Kind`] that works on JSON.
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
    /// Converts a stored record to the current format. Returns `None` if it is already current.
    fn upgrade(&self, json: &[u8]) -> serde_json::Result<Option<Vec<u8>>>;
    fn row(&self, json: &[u8]) -> serde_json::Result<Row>;
    /// Returns a record's envelope and list row. If only the envelope is readable, the row's reason
    /// holds the parse error.
    fn listed(&self, json: &[u8]) -> serde_json::Result<(Envelope, Row)>;
    fn links(&self, json: &[u8]) -> serde_json::Result<Links>;
    fn sources(&self, json: &[u8]) -> serde_json::Result<Vec<SourceId>>;
    /// Returns the source folders for a record that does not exist yet.
    fn sources_of_spec(&self, name: &Name, spec: &Value) -> Vec<SourceId>;
    /// Returns the URIs in a specification.
    fn addresses(&self, spec: &Value) -> serde_json::Result<Vec<Address>>;
    /// Returns the new status along with the plan.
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
