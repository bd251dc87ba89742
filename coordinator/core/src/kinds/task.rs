//! Typed definitions of the leader's background tasks. Record kinds and task handlers see typed
//! inputs and outputs, which travel between them as JSON.

use std::fmt;

use api::protocol::offload::TaskError;
use api::spec::address::{self, SpecAddress};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::view::ReconcileView;
use crate::decision::{BackgroundTask, TaskWeight};

/// A type of background task that turns an `In` into an `Out`. Declare it as a `static`, so that
/// only this crate compiles its decoders.
pub struct TaskType<In, Out> {
    /// A description of the work, phrased to follow "cannot …".
    pub description: &'static str,
    weight: TaskWeight,
    input: Codec<In>,
    addresses: fn(&In) -> Vec<SpecAddress>,
    output: Codec<Out>,
}

struct Codec<T> {
    encode: fn(&T) -> Value,
    decode: fn(&Value) -> serde_json::Result<T>,
}

impl<T: Serialize + DeserializeOwned> Codec<T> {
    const JSON: Self =
        Self { encode: |value| json!(value), decode: |value| api::json::convert(value) };
}

impl<In: Serialize + DeserializeOwned, Out: Serialize + DeserializeOwned> TaskType<In, Out> {
    /// Defines a task type. See [`Self::description`] for how to phrase `description`.
    pub const fn new(description: &'static str, weight: TaskWeight) -> Self {
        Self {
            description,
            weight,
            input: Codec::<In>::JSON,
            // This fails only for an input that cannot be encoded either.
            addresses: |it| address::collect_addresses(it).unwrap_or_default(),
            output: Codec::<Out>::JSON,
        }
    }

    /// Defines a task type with [`TaskWeight::Light`].
    pub const fn light(description: &'static str) -> Self {
        Self::new(description, TaskWeight::Light)
    }
}

impl<In, Out> TaskType<In, Out> {
    /// Creates a task of this type. See [`BackgroundTask::name`] for `name`.
    pub fn task(&self, name: impl Into<String>, input: &In) -> BackgroundTask {
        let addresses = (self.addresses)(input);
        BackgroundTask { input: (self.input.encode)(input), addresses, ..self.keep_alive(name) }
    }

    /// Creates a plan entry for a task that was already requested, without resending its input. The
    /// leader forgets any task that the latest plan does not list.
    pub fn keep_alive(&self, name: impl Into<String>) -> BackgroundTask {
        BackgroundTask {
            name: name.into(),
            work_type: self.description,
            weight: self.weight,
            input: Value::Null,
            addresses: Vec::new(),
            tenant: Default::default(),
        }
    }

    /// Returns the result of a task from the previous plan, if it has finished.
    pub fn result(&self, view: &ReconcileView<'_>, name: &str) -> Option<Result<Out, String>> {
        let decode = |output| (self.output.decode)(output).map_err(|error| error.to_string());
        Some(view.task_result(name)?.as_ref().map_err(String::clone).and_then(decode))
    }

    /// Decodes a task's input for its handler.
    pub fn decode(&self, input: &Value) -> Result<In, TaskError> {
        (self.input.decode)(input).map_err(TaskError::permanent)
    }

    /// Encodes a handler's output for the leader.
    pub fn encode(&self, output: &Out) -> Value {
        (self.output.encode)(output)
    }
}

impl<In, Out> fmt::Display for TaskType<In, Out> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.description)
    }
}
