//! Typed definitions of the leader's background tasks. Record kinds and task handlers see typed
//! inputs and outputs, which travel between them as JSON.

use std::fmt;

use api::protocol::offload::TaskError;
use api::spec::address::{self, Address};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::view::View;
use crate::decision::{Task, Weight};

/// A type of background task that turns an `In` into an `Out`. Declare it as a `static`, so that
/// only this crate compiles its decoders.
pub struct TaskType<In, Out> {
    /// A description of the work, phrased to follow "cannot …".
    pub work: &'static str,
    weight: Weight,
    input: Codec<In>,
    addresses: fn(&In) -> Vec<Address>,
    output: Codec<Out>,
}

struct Codec<T> {
    encode: fn(&T) -> Value,
    decode: fn(&Value) -> serde_json::Result<T>,
}

impl<T: Serialize + DeserializeOwned> Codec<T> {
    const JSON: Self = Self { encode: |value| json!(value), decode: |value| api::json::convert(value) };
}

impl<In: Serialize + DeserializeOwned, Out: Serialize + DeserializeOwned> TaskType<In, Out> {
    /// Defines a task type. See [`Self::work`] for how to phrase `work`.
    pub const fn new(work: &'static str, weight: Weight) -> Self {
        Self {
            work,
            weight,
            input: Codec::<In>::JSON,
            // This fails only for an input that cannot be encoded either.
            addresses: |it| address::of(it).unwrap_or_default(),
            output: Codec::<Out>::JSON,
        }
    }

    /// Defines a task type with [`Weight::Light`].
    pub const fn light(work: &'static str) -> Self {
        Self::new(work, Weight::Light)
    }
}

impl<In, Out> TaskType<In, Out> {
    /// Creates a task of this type. See [`Task::name`] for `name`.
    pub fn task(&self, name: impl Into<String>, input: &In) -> Task {
        let addresses = (self.addresses)(input);
        Task { input: (self.input.encode)(input), addresses, ..self.started(name) }
    }

    /// Creates an entry that keeps a task from the previous plan, without resending its input.
    pub fn started(&self, name: impl Into<String>) -> Task {
        Task {
            name: name.into(),
            work: self.work,
            weight: self.weight,
            input: Value::Null,
            addresses: Vec::new(),
            tenant: Default::default(),
        }
    }

    /// Returns the result of a task from the previous plan, if it has finished.
    pub fn result(&self, view: &View<'_>, name: &str) -> Option<Result<Out, String>> {
        let decode = |output| (self.output.decode)(output).map_err(|error| error.to_string());
        Some(view.result(name)?.as_ref().map_err(String::clone).and_then(decode))
    }

    /// Decodes a task's input for its handler.
    pub fn decode(&self, input: &Value) -> Result<In, TaskError> {
        (self.input.decode)(input).map_err(TaskError::lasting)
    }

    /// Encodes a handler's output for the leader.
    pub fn encode(&self, output: &Out) -> Value {
        (self.output.encode)(output)
    }
}

impl<In, Out> fmt::Display for TaskType<In, Out> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.work)
    }
}
