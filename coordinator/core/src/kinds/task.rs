//! The types of the leader's tasks. A kind and a handler only see the input and the output; in between, they are JSON.

use std::fmt;

use api::protocol::offload::TaskError;
use api::spec::address::{self, Address};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::view::View;
use crate::decision::{Task, Weight};

/// Slow work that turns an `In` into an `Out`. Declare it as a `static`: then only this crate compiles its decoders.
pub struct TaskType<In, Out> {
    /// What is done, as the end of "cannot …".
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
    const JSON: Self = Self { encode: |it| json!(it), decode: |it| api::json::convert(it) };
}

impl<In: Serialize + DeserializeOwned, Out: Serialize + DeserializeOwned> TaskType<In, Out> {
    /// See [`Self::work`].
    pub const fn new(work: &'static str, weight: Weight) -> Self {
        Self {
            work,
            weight,
            input: Codec::<In>::JSON,
            // It fails only for an input that cannot be encoded either.
            addresses: |it| address::of(it).unwrap_or_default(),
            output: Codec::<Out>::JSON,
        }
    }

    /// The same with [`Weight::Light`].
    pub const fn light(work: &'static str) -> Self {
        Self::new(work, Weight::Light)
    }
}

impl<In, Out> TaskType<In, Out> {
    /// A task of this type. `name`: see [`Task::name`].
    pub fn task(&self, name: impl Into<String>, input: &In) -> Task {
        let addresses = (self.addresses)(input);
        Task { input: (self.input.encode)(input), addresses, ..self.started(name) }
    }

    /// Keeps a task of the last plan, which needs no input any more.
    pub fn started(&self, name: impl Into<String>) -> Task {
        let (input, addresses, tenant) = Default::default();
        Task { name: name.into(), work: self.work, weight: self.weight, input, addresses, tenant }
    }

    /// The result of a task of the last plan, if it has ended.
    pub fn result(&self, view: &View<'_>, name: &str) -> Option<Result<Out, String>> {
        let decode = |output| (self.output.decode)(output).map_err(|error| error.to_string());
        Some(view.result(name)?.as_ref().map_err(String::clone).and_then(decode))
    }

    /// The input of a task, for its handler.
    pub fn decode(&self, input: &Value) -> Result<In, TaskError> {
        (self.input.decode)(input).map_err(TaskError::lasting)
    }

    /// The output of a handler, for the leader.
    pub fn encode(&self, output: &Out) -> Value {
        (self.output.encode)(output)
    }
}

impl<In, Out> fmt::Display for TaskType<In, Out> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.work)
    }
}
