//! Create, describe, stop, list and the tags, for any kind that SageMaker's API knows by its name.

use std::collections::BTreeMap;

use api::protocol::command::{Apply, Command, Expected};
use api::records::Phase;
use client::{ClientError, Optional};
use coordinator_core::kinds::{self, Kind, RecordOf};
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};

use crate::context::{Api, Call, Caller};
use crate::error::{ApiError, Result};
use crate::values::{self, Listing, name_of, seconds, text};

pub(crate) const INVALID: &str = "ValidationException";
pub(crate) const NOT_FOUND: &str = "ResourceNotFound";
pub(crate) const IN_USE: &str = "ResourceInUse";

/// The kind, the id and the tags of the record that a resource name means. `None`: it is of another type.
pub(crate) type Tagged = Result<Option<(&'static str, String, BTreeMap<String, String>)>>;
/// The kind of an error, and its message with `{name}` and `{arn}`. Clients compare them with those of AWS.
type Message = (&'static str, &'static str);

/// A kind as SageMaker's API shows it.
pub(crate) struct Resource<K: Kind> {
    /// Such as `Model`: then it has the members `ModelName` and `ModelArn`.
    pub(crate) noun: &'static str,
    /// What it is called in names of resources.
    pub(crate) arn: &'static str,
    /// The name of the list in the answer to `List…`.
    pub(crate) list: &'static str,
    /// As in [`Listing`].
    pub(crate) statuses: &'static [(&'static str, &'static [Phase])],
    pub(crate) missing: Message,
    /// `None`: the leader's message.
    pub(crate) taken: Option<Message>,
    /// Whether this API shows a record.
    pub(crate) is_shown: fn(&RecordOf<K>) -> bool,
    /// Whether `Describe…` waits for its end, if the caller would only ask again much later.
    pub(crate) holds: bool,
}

impl<K: Kind> Resource<K> {
    pub(crate) const fn new(noun: &'static str, arn: &'static str, list: &'static str) -> Self {
        let missing = (NOT_FOUND, "Could not find requested job with name {name}");
        Self {
            noun,
            arn,
            list,
            statuses: &[],
            missing,
            taken: None,
            is_shown: |_| true,
            holds: true,
        }
    }

    fn error(&self, (kind, text): Message, caller: &Caller, name: &str) -> ApiError {
        ApiError::new(
            kind,
            text.replace("{arn}", &caller.arn(self.arn, name)).replace("{name}", name),
        )
    }

    pub(crate) fn missing(&self, caller: &Caller, name: &str) -> ApiError {
        self.error(self.missing, caller, name)
    }

    /// The name in a request.
    pub(crate) fn name<'a>(&self, request: &'a Value) -> &'a str {
        text(request, &format!("{}Name", self.noun))
    }

    pub(crate) async fn find(&self, api: &Api, caller: &Caller, name: &str) -> Result<RecordOf<K>> {
        let found = api.client.record::<K>(name_of(name)?.as_str()).await.optional()?;
        found.filter(self.is_shown).ok_or_else(|| self.missing(caller, name))
    }

    pub(crate) async fn tagged(&self, api: &Api, caller: &Caller, arn: &str, name: &str) -> Tagged {
        if arn != self.arn {
            return Ok(None);
        }
        self.find(api, caller, name).await.map(|it| Some((K::NAME, it.id, it.tags)))
    }

    /// Answers `Create…`.
    pub(crate) async fn create(&self, call: Call<'_>, spec: &K::Spec) -> Result<Value> {
        self.send(call, new::<K>(self.name(call.request), spec, values::tags(call.request))?).await
    }

    /// The same with the request for the cluster.
    pub(crate) async fn send(&self, call: Call<'_>, apply: Apply) -> Result<Value> {
        let (api, caller, name) = (call.api, call.caller, self.name(call.request));
        match (api.client.execute::<IgnoredAny>(&Command::Apply(apply)).await, self.taken) {
            (Ok(_), _) => Ok(json!({ format!("{}Arn", self.noun): caller.arn(self.arn, name) })),
            (Err(ClientError::Exists(_)), Some(taken)) => Err(self.error(taken, caller, name)),
            (Err(error), _) => Err(error.into()),
        }
    }

    /// Answers `List…`, `Stop…` and `Describe…` for a job.
    pub(crate) async fn answer(
        &self,
        call: Call<'_>,
        summary: fn(&Caller, &RecordOf<K>) -> Map<String, Value>,
        description: fn(&Caller, &RecordOf<K>) -> Value,
    ) -> Result<Value> {
        let Call { api, caller, operation, request } = call;
        if operation.starts_with("List") {
            return values::list(api, request, &self.listing(), |it| summary(caller, &it)).await;
        }
        let mut job = self.find(api, caller, self.name(request)).await?;
        let is_going = K::row(&job).ended_ms.is_none();
        if operation.starts_with("Stop") {
            return if is_going { stop(api, K::NAME, &job.id).await } else { Ok(json!({})) };
        }
        let hold = caller.hold(job.created_ms);
        if is_going && self.holds && !hold.is_zero() {
            let _ = tokio::time::timeout(hold, ended(api, K::NAME, &job.id)).await;
            job = self.find(api, caller, self.name(request)).await?;
        }
        Ok(description(caller, &job))
    }

    /// All its records.
    pub(crate) fn listing(&self) -> Listing<'static> {
        Listing {
            statuses: self.statuses,
            ..Listing::plain(self.noun, const { &[K::NAME] }, self.list)
        }
    }

    /// The status that stands for a phase.
    pub(crate) fn status(&self, phase: Phase) -> Option<&'static str> {
        self.statuses.iter().find(|(_, phases)| phases.contains(&phase)).map(|it| it.0)
    }

    /// Its name, its resource name and its time of creation, and the members of `more` that are not null.
    pub(crate) fn summary(
        &self,
        caller: &Caller,
        name: &str,
        created_ms: u64,
        more: Value,
    ) -> Map<String, Value> {
        let mut members = values::present(more);
        members.insert(format!("{}Name", self.noun), name.into());
        members.insert(format!("{}Arn", self.noun), caller.arn(self.arn, name).into());
        members.insert("CreationTime".to_owned(), seconds(created_ms));
        members
    }
}

/// Stops a record.
pub(crate) async fn stop(api: &Api, kind: &str, id: &str) -> Result<Value> {
    let stop = Command::Stop { kind: kind.to_owned(), name: id.to_owned() };
    Ok(api.client.execute::<IgnoredAny>(&stop).await.map(|_| json!({}))?)
}

/// Waits until a record has ended or is gone.
async fn ended(api: &Api, kind: &str, id: &str) -> Result<(), ClientError> {
    let row = |json: &RawValue| kinds::named(kind)?.row(json.get().as_bytes()).ok();
    let has_ended = |json: &RawValue| row(json).is_none_or(|row| row.ended_ms.is_some());
    api.client.wait_until::<Box<RawValue>>(kind, id, |json| has_ended(json)).await.map(drop)
}

/// What creates a record whose name is free.
pub(crate) fn new<K: Kind>(
    name: &str,
    spec: &K::Spec,
    tags: BTreeMap<String, String>,
) -> Result<Apply> {
    Ok(Apply {
        tags,
        expected: Expected::Absent,
        ..Apply::new(K::NAME, name_of(name)?, json!(spec))
    })
}

/// A request as its record keeps it. The tags are those of the record.
pub(crate) fn without_tags(request: &Value) -> Value {
    let mut request = request.as_object().cloned().unwrap_or_default();
    request.remove("Tags");
    request.into()
}
