//! What the processes of a batch transform do: they cut files into records, ask a model, and write its answers.

use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use crate::ids::{Name, Rank};
use crate::json_path::JsonPath;
use crate::spec::buckets::Rule;
use crate::spec::model::ModelFact;
use crate::units::{ByteSize, Span};

/// Kind of the records of transforms; the id is the name.
pub const KIND_TRANSFORM: &str = "transform";
/// Largest request, and largest size of the requests that one instance sends at once, as for SageMaker.
pub const PAYLOAD_BYTES_MAX: u64 = 100 << 20;
/// Most requests that one instance sends at once.
pub const CONCURRENCY_MAX: u32 = 256;

/// Where the data are, how they are sent, and what is written. What is absent comes from the model or from the data.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Batch {
    /// A file or a folder: `file:///…` or `s3://…`.
    #[serde(serialize_with = "super::address::read")]
    pub data: String,
    /// How that address selects objects; absent: the object or folder with exactly that name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rule: Option<Rule>,
    /// The folder that gets `NAME.out` for each file.
    #[serde(serialize_with = "super::address::written")]
    pub output: String,
    /// Whether the data are sent as they are, as SageMaker does. Otherwise names and first bytes tell their type,
    /// compression and encoding, and every record must get one answer.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_verbatim: bool,
    /// The type of the requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    /// The type that the answers should have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accept: Option<String>,
    /// Whether all files are compressed with gzip.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_gzip: bool,
    /// What a record is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub split: Option<Split>,
    /// Whether CSV files begin with the names of their columns.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub header: Option<Header>,
    /// Most records in a request. With 1, a record is sent without its line end or frame.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub records: Option<NonZeroU32>,
    /// Largest request; 0: a file or record of any size is sent whole.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload: Option<ByteSize>,
    /// Number of requests that each instance sends at once.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub concurrency: Option<NonZeroU32>,
    /// How long an answer may take.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Span>,
    /// How often a request is repeated after a time-out or an error of the server.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retries: Option<u32>,
    /// The part of a record that the model gets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub input_filter: Option<JsonPath>,
    /// Whether each answer is added to its record.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub joins: bool,
    /// The part of the result that is written.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub output_filter: Option<JsonPath>,
    /// How the answers are put together.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub assemble: Option<Assemble>,
    /// Whether each record of the output gets an id and the time of the start, by which labels find it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub adds_ids: bool,
}

impl Batch {
    /// Whether it must know the parts of records or answers.
    pub fn has_filters(&self) -> bool {
        self.joins || self.input_filter.is_some() || self.output_filter.is_some()
    }
}

/// What a record is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Split {
    /// A whole file.
    None,
    /// A line, or a row of CSV.
    Line,
    /// A record of MXNet.
    RecordIo,
    /// A record of TensorFlow.
    TfRecord,
}

/// What the first row of a CSV file is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Header {
    /// A record.
    No,
    /// Names, which the model does not get.
    Yes,
    /// Names, with which every request begins.
    Repeat,
}

/// How answers are put together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Assemble {
    /// One after another, as they are.
    None,
    /// As lines.
    Line,
}

/// What the processes of a command do in place of a program.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BatchWork {
    /// The model, with the variables of this transform.
    pub model: ModelFact,
    /// The data.
    pub batch: Batch,
}

/// The part of one of these processes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Share {
    /// The data.
    pub batch: Batch,
    /// The id of the command.
    pub command: Name,
    /// The number of this process.
    pub rank: Rank,
    /// Number of processes.
    pub instances: u32,
}

/// How far a process has come with its share, including what former processes have saved of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Progress {
    /// Records whose answers are saved.
    pub records: u64,
    /// Their bytes in the files.
    pub bytes: u64,
    /// Those of these records that it has sent itself.
    pub sent: u64,
    /// The files of all processes.
    pub all_files: u64,
    /// Their bytes.
    pub all_bytes: u64,
    /// Whether it has finished.
    pub is_last: bool,
}
