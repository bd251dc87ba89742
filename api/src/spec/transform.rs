//! The work of a batch transform, whose processes split files into records, send them to a model,
//! and write its responses.

use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use crate::ids::{Name, Rank};
use crate::json_path::JsonPath;
use crate::spec::buckets::SelectionRule;
use crate::spec::model::ModelArtifact;
use crate::units::{ByteSize, TimeSpan};

/// The type name under which the cluster stores batch transforms. A transform's id is its name.
pub const KIND_TRANSFORM: &str = "transform";
/// Maximum size of a request. As in SageMaker, this also limits the total size of one instance's
/// concurrent requests.
pub const MAX_PAYLOAD_BYTES: u64 = 100 << 20;
/// Maximum number of concurrent requests per instance.
pub const MAX_CONCURRENCY: u32 = 256;

/// A transform's input, request format and output. Unset fields are inferred from the model or the
/// data.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BatchConfig {
    /// A file or a folder: `file:///…` or `s3://…`.
    #[serde(serialize_with = "super::address::read")]
    pub data: String,
    /// How that URI selects objects. With `None`, it is the object or folder with exactly that
    /// name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rule: Option<SelectionRule>,
    /// The folder that gets `NAME.out` for each file.
    #[serde(serialize_with = "super::address::written")]
    pub output: String,
    /// Whether the data is sent unchanged, as SageMaker does. Otherwise its type, compression and
    /// encoding are detected from file names and leading bytes, and every record must get one
    /// response.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_verbatim: bool,
    /// The content type of the requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    /// The requested content type of the responses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accept: Option<String>,
    /// Whether all files are compressed with gzip.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_gzip: bool,
    /// How files are split into records.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub split: Option<SplitType>,
    /// Whether CSV files begin with the names of their columns.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub header: Option<CsvHeaderMode>,
    /// Maximum number of records per request. With 1, a record is sent without its newline or its
    /// RecordIO or TFRecord framing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub records: Option<NonZeroU32>,
    /// Maximum request size. With 0, a file or record of any size is sent whole.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload: Option<ByteSize>,
    /// Number of requests that each instance sends at once.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub concurrency: Option<NonZeroU32>,
    /// The timeout for each response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<TimeSpan>,
    /// How many times a request is retried after a timeout or server error.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retries: Option<u32>,
    /// The part of a record that the model gets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub input_filter: Option<JsonPath>,
    /// Whether each response is joined to its input record.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "joins")]
    pub joins_input: bool,
    /// The part of the result that is written.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub output_filter: Option<JsonPath>,
    /// How the responses are assembled into the output file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub assemble: Option<AssemblyMode>,
    /// Whether each output record gets an id and the start time, so that labels can be matched to
    /// it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub adds_ids: bool,
    /// How often `header` or `content_type` has changed. Progress that was saved under another
    /// revision is not used, because its records were read differently.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub revision: u32,
}

impl BatchConfig {
    /// Returns whether records or responses must be parsed, for a filter or a join.
    pub fn has_filters(&self) -> bool {
        self.joins_input || self.input_filter.is_some() || self.output_filter.is_some()
    }
}

/// The unit into which input files are split.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SplitType {
    /// A whole file.
    None,
    /// A line, or a row of CSV.
    Line,
    /// An MXNet record.
    RecordIo,
    /// A TensorFlow record.
    TfRecord,
}

/// How the first row of a CSV file is treated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CsvHeaderMode {
    /// The row is an ordinary record.
    No,
    /// The row holds column names, which are not sent to the model.
    Yes,
    /// The row holds column names, which are repeated at the start of every request.
    Repeat,
}

/// How responses are assembled into an output file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AssemblyMode {
    /// Concatenated unchanged.
    None,
    /// As lines.
    Line,
}

/// The work of a batch transform. It is scheduled as a *command*, the type of workload that
/// normally runs a user's own program.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BatchWork {
    /// The model, with this transform's environment variables applied.
    pub model: ModelArtifact,
    /// The input and output settings.
    pub batch: BatchConfig,
}

/// One process's part of a batch transform.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TransformShard {
    /// The input and output settings.
    pub batch: BatchConfig,
    /// The id of the command.
    pub command: Name,
    /// The number of this process.
    pub rank: Rank,
    /// Number of processes.
    pub instances: u32,
}

/// A process's progress through its shard, including work saved by previous processes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TransformProgress {
    /// Number of records whose responses are saved.
    pub records: u64,
    /// The size of those records in the input files.
    pub bytes: u64,
    /// How many of those records this process sent itself.
    #[serde(rename = "sent")]
    pub records_sent: u64,
    /// Number of input files across all processes.
    #[serde(rename = "all_files")]
    pub total_files: u64,
    /// The total size of those files.
    #[serde(rename = "all_bytes")]
    pub total_bytes: u64,
    /// Whether the process has finished.
    #[serde(rename = "is_last")]
    pub is_finished: bool,
}
