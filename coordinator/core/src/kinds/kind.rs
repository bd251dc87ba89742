//! The [`Kind`] trait, which defines how one type of user-visible record (a model, an endpoint,
//! ...) is validated, listed and reconciled. A *passive* record only stores data and runs nothing.

use std::collections::BTreeMap;

use api::ids::Name;
use api::json::convert;
use api::protocol::command::ApplyRequest;
use api::records::{AnyRecord, Phase, Record};
use api::spec::WorkloadSpec;
use api::spec::address::{self, SpecAddress};
use api::spec::command::SourceId;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::hooks::KindHooks;
use super::links::LineageLinks;
use super::view::ReconcileView;
use crate::decision::{BackgroundTask, Millis, Rejection};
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
    const IS_RECONCILED: bool = true;
    /// Whether a record that has not changed for a while moves from Raft to the archive in the
    /// object store, even if it has not ended.
    const IS_ARCHIVED_WHEN_IDLE: bool = false;
    /// Whether users can change a record of this kind even if a parent record created it.
    const IS_OPEN_TO_USERS: bool = false;
    /// Whether only administrators can create, change and delete its records.
    const IS_FOR_ADMINISTRATORS: bool = false;
    /// The plural name, if it is not the name plus `s`.
    const PLURAL: Option<&'static str> = None;
    /// Help for a user who has no such records yet: a description, and the commands that create the
    /// first one.
    const EMPTY_LIST_HELP: [&'static str; 2] = [
        "They appear here when a command, SageMaker's API or MLflow's creates them.",
        "cluster --help",
    ];
    /// The kind's special cases in the leader.
    const HOOKS: &'static KindHooks = &KindHooks::NONE;
    /// The desired state, as requested by the user.
    type Spec: Serialize + DeserializeOwned;
    /// The observed state.
    type Status: Serialize + DeserializeOwned + Default;

    /// Returns the id of the record that a request creates or changes. A versioned kind returns
    /// `NAME:VERSION`.
    fn id(name: &Name, _spec: &Self::Spec, _view: &ReconcileView<'_>) -> Result<String, Rejection> {
        Ok(name.to_string())
    }

    /// Validates the specification of a new or changed record, and fills in defaults. `_previous`
    /// is the record before the change.
    fn admit(
        _record: &mut RecordOf<Self>,
        _previous: Option<&RecordOf<Self>>,
        _view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        Ok(())
    }

    /// Converts a record from an earlier format version to the next one.
    fn upgrade(_format: u32, record: Value) -> serde_json::Result<Value> {
        Ok(record)
    }

    /// Returns the fields that lists filter and sort by, besides the envelope. The default suits a
    /// passive record.
    fn row(record: &RecordOf<Self>) -> ListRow {
        ListRow::passive(record.created_ms)
    }

    /// Returns the record's lineage: its inputs and outputs.
    fn links(_record: &RecordOf<Self>) -> LineageLinks {
        LineageLinks::default()
    }

    /// Returns the uploaded source code folders that the record needs, including for a later rerun.
    /// Old folders that no record needs are deleted.
    fn sources(_record: &RecordOf<Self>) -> Vec<SourceId> {
        Vec::new()
    }

    /// Moves the status one step towards the specification, and returns any other work to do. This
    /// depends only on current state, not on past events, so a new leader simply calls it again.
    ///
    /// The leader calls this when a background task ends, and at the requested wake time. It also
    /// calls this after a change to the record, to a child, or to any record that the last call
    /// read. The status and the actions are committed together.
    fn reconcile(_record: &mut RecordOf<Self>, _view: &ReconcileView<'_>) -> ReconcilePlan {
        ReconcilePlan::default()
    }
}

/// The fields of a record that lists use, besides its envelope.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ListRow {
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

impl ListRow {
    /// Creates a row without columns.
    pub(super) fn new(phase: Phase, reason: &str, created_ms: u64, ended_ms: Option<u64>) -> Self {
        Self { phase, reason: reason.to_owned(), created_ms, ended_ms, columns: BTreeMap::new() }
    }

    /// Creates the row for a passive record, which only stores data and runs nothing.
    pub(super) fn passive(created_ms: u64) -> Self {
        Self::new(Phase::Succeeded, "created", created_ms, Some(created_ms))
    }

    /// Adds columns to the row.
    pub(super) fn with_columns(
        mut self,
        columns: impl IntoIterator<Item = (impl ToString, Value)>,
    ) -> Self {
        self.columns.extend(columns.into_iter().map(|(name, value)| (name.to_string(), value)));
        self
    }
}

/// The work that [`Kind::reconcile`] requests for a record.
#[derive(Clone, Debug, Default)]
pub struct ReconcilePlan {
    /// Changes to the record's children. If the leader rejects one, it applies none and reconciles
    /// again with [`ReconcileView::rejection`] set.
    pub actions: Vec<ChildAction>,
    /// The background tasks that the record needs. The leader starts new ones and forgets those no
    /// longer listed.
    pub tasks: Vec<BackgroundTask>,
    /// When to reconcile again, even if nothing has changed.
    pub wake_at: Option<Millis>,
    /// During deletion: whether the record must stay for now.
    pub blocks_deletion: bool,
    /// Whether to remove the record. Its children, which must have ended, are kept.
    pub remove_record: bool,
    /// During deletion: the store folder to delete with the record.
    pub folder_to_delete: Option<String>,
    /// During deletion: whether the record has store folders like a workload's, which are deleted
    /// with it.
    pub owns_folders: bool,
}

/// A change to a child record. New children inherit their parent's user, project and tags.
#[derive(Clone, Debug)]
pub enum ChildAction {
    /// Starts a workload, or updates the existing replica set with the same name.
    Submit(WorkloadSpec),
    /// Creates or changes a record of another kind.
    Apply(ApplyRequest),
    /// Like `Apply`, but the target, such as an endpoint, does not become a child. The target
    /// outlives this record, and users can change it.
    ApplyUnowned(ApplyRequest),
    /// Restarts an ended command with this specification. The command keeps its saved files.
    Resume(RecordKey, WorkloadSpec),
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
    fn is_reconciled(&self) -> bool;
    fn is_archived_when_idle(&self) -> bool;
    fn is_open_to_users(&self) -> bool;
    fn is_for_administrators(&self) -> bool;
    fn plural(&self) -> Option<&'static str>;
    fn empty_list_help(&self) -> [&'static str; 2];
    fn hooks(&self) -> &'static KindHooks;
    fn id(&self, name: &Name, spec: &Value, view: &ReconcileView<'_>) -> Result<String, Rejection>;
    /// The status of a new record is `null`.
    fn admit(
        &self,
        record: &AnyRecord,
        previous: Option<&AnyRecord>,
        view: &ReconcileView<'_>,
    ) -> Result<AnyRecord, Rejection>;
    /// Converts a stored record to the current format. Returns `None` if it is already current.
    fn upgrade(&self, json: &[u8]) -> serde_json::Result<Option<Vec<u8>>>;
    fn row(&self, json: &[u8]) -> serde_json::Result<ListRow>;
    /// Returns a record's envelope and list row. If only the envelope is readable, the row's reason
    /// holds the parse error.
    fn envelope_and_row(&self, json: &[u8]) -> serde_json::Result<(Envelope, ListRow)>;
    fn links(&self, json: &[u8]) -> serde_json::Result<LineageLinks>;
    fn sources(&self, json: &[u8]) -> serde_json::Result<Vec<SourceId>>;
    /// Returns the source folders for a record that does not exist yet.
    fn sources_of_spec(&self, name: &Name, spec: &Value) -> Vec<SourceId>;
    /// Returns the URIs in a specification.
    fn addresses(&self, spec: &Value) -> serde_json::Result<Vec<SpecAddress>>;
    /// Returns the new status along with the plan.
    fn reconcile(
        &self,
        record: &AnyRecord,
        view: &ReconcileView<'_>,
    ) -> serde_json::Result<(Value, ReconcilePlan)>;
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

    fn is_reconciled(&self) -> bool {
        K::IS_RECONCILED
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

    fn empty_list_help(&self) -> [&'static str; 2] {
        K::EMPTY_LIST_HELP
    }

    fn hooks(&self) -> &'static KindHooks {
        K::HOOKS
    }

    fn id(&self, name: &Name, spec: &Value, view: &ReconcileView<'_>) -> Result<String, Rejection> {
        let invalid = |error| Rejection::Invalid(format!("{} `{name}`: {error}", K::NAME));
        K::id(name, &convert(spec).map_err(invalid)?, view)
    }

    fn admit(
        &self,
        record: &AnyRecord,
        previous: Option<&AnyRecord>,
        view: &ReconcileView<'_>,
    ) -> Result<AnyRecord, Rejection> {
        let invalid = |error| Rejection::Invalid(format!("{} `{}`: {error}", K::NAME, record.name));
        let mut record_with_status = record.clone();
        if previous.is_none() {
            record_with_status.status =
                serde_json::to_value(K::Status::default()).map_err(invalid)?;
        }

        let mut typed_record: RecordOf<K> = convert(&record_with_status).map_err(invalid)?;
        let previous: Option<RecordOf<K>> = previous.map(convert).transpose().map_err(invalid)?;
        K::admit(&mut typed_record, previous.as_ref(), view)?;
        serde_json::to_value(&typed_record).and_then(serde_json::from_value).map_err(invalid)
    }

    fn upgrade(&self, json: &[u8]) -> serde_json::Result<Option<Vec<u8>>> {
        #[derive(Deserialize)]
        struct FormatHeader {
            format: Option<u32>,
        }

        let stored_format = serde_json::from_slice::<FormatHeader>(json)?.format.unwrap_or(1);
        if stored_format > K::FORMAT {
            let text = format!("it has format {stored_format}, expected at most {}", K::FORMAT);
            return Err(serde::de::Error::custom(text));
        }
        if stored_format == K::FORMAT {
            return Ok(None);
        }

        let upgrade = |record, format| K::upgrade(format, record);
        let record = (stored_format..K::FORMAT).try_fold(serde_json::from_slice(json)?, upgrade)?;
        let record = RecordOf::<K> { format: K::FORMAT, ..convert::<RecordOf<K>>(&record)? };
        serde_json::to_vec(&record).map(Some)
    }

    fn row(&self, json: &[u8]) -> serde_json::Result<ListRow> {
        Ok(K::row(&serde_json::from_slice(json)?))
    }

    fn envelope_and_row(&self, json: &[u8]) -> serde_json::Result<(Envelope, ListRow)> {
        let typed_record: RecordOf<K> = match serde_json::from_slice(json) {
            Ok(typed_record) => typed_record,
            Err(error) => {
                let reason = format!("its record cannot be read: {error}");
                return Ok((
                    serde_json::from_slice(json)?,
                    ListRow { reason, ..ListRow::default() },
                ));
            }
        };

        let mut row = K::row(&typed_record);
        row.columns.extend(K::links(&typed_record).columns());

        let project = typed_record.project.clone();
        let Record {
            format,
            id,
            name,
            owner,
            tags,
            parent,
            created_ms,
            revision,
            desired_state,
            ignored_settings,
            ..
        } = typed_record;
        let base = Record {
            project,
            ignored_settings,
            ..Record::from_parts(id, name, IgnoredAny, IgnoredAny)
        };
        Ok((
            Record { format, owner, tags, parent, created_ms, revision, desired_state, ..base },
            row,
        ))
    }

    fn links(&self, json: &[u8]) -> serde_json::Result<LineageLinks> {
        Ok(K::links(&serde_json::from_slice(json)?))
    }

    fn sources(&self, json: &[u8]) -> serde_json::Result<Vec<SourceId>> {
        Ok(K::sources(&serde_json::from_slice(json)?))
    }

    fn sources_of_spec(&self, name: &Name, spec: &Value) -> Vec<SourceId> {
        let record =
            |spec| Record::from_parts(name.to_string(), name.clone(), spec, K::Status::default());
        convert(spec).map_or_else(|_| Vec::new(), |spec| K::sources(&record(spec)))
    }

    fn addresses(&self, spec: &Value) -> serde_json::Result<Vec<SpecAddress>> {
        address::collect_addresses(&convert::<K::Spec>(spec)?)
    }

    fn reconcile(
        &self,
        record: &AnyRecord,
        view: &ReconcileView<'_>,
    ) -> serde_json::Result<(Value, ReconcilePlan)> {
        let mut typed_record: RecordOf<K> = convert(record)?;
        let plan = K::reconcile(&mut typed_record, view);
        Ok((serde_json::to_value(typed_record.status)?, plan))
    }
}
