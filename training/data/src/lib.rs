//! Reads the data that jobs train on: images and tokens, from untrusted files.
//!
//! Nothing here knows of ranks, lanes or epochs. Invariants: every decoded size is bounded before
//! it is allocated, and a digest depends on contents and their order only, never on file names,
//! compression or the machine.

mod channel;
mod check;
mod dataset;
mod error;
#[cfg(test)]
mod examples;
mod files;
mod findings;
mod images;
mod manifest;
mod rows;
#[cfg(test)]
mod testing;
mod text;
mod tokenizer;

pub use channel::{Channel, LocalChannels};
pub use check::check;
pub use dataset::{BlockInput, Dataset, Microbatch, Packing};
pub use error::DataError;
pub use files::source::{Source, has_extension};
pub use findings::Findings;
pub use images::augment::AugmentOptions;
pub use images::geometry::Shape;
pub use images::geometry::{ImageGeometry, ImageInputError};
pub use images::labels::excerpt;
pub use images::{
    IMAGE_CONTENT_TYPES, ImageDataset, ImageOptions, open_images, open_listed_images,
};
pub use manifest::{Manifest, ManifestError, ManifestLine};
pub use rows::columns::{LABELS, canonical_label, is_index};
pub use rows::parquet::{number as parquet_number, text as parquet_text};
pub use rows::parquet_records::parquet_records;
pub use text::SEPARATOR;
pub use text::answers::Tuning;
pub use text::conversation::{Conversation, Message, MessagesError, is_blank, read_messages};
pub use text::crates::{crate_sources, read_crate_names};
pub use text::layout::{Marks, Part, Render, TextLayout};
pub use text::packer::open_tokenizer;
pub use text::packer::{PackOptions, PackReport, pack};
pub use text::recipe::ensure_recipe;
pub use text::tokens::open_text;
pub use text::tokens::{TokenDataset, open_tokens};
pub use text::tools::{Tool, ToolCall, ToolsError, json_mistake, read_tools};
pub use tokenizer::{TOKENIZER_BYTES_MAX, TextStream, TextTokenizer, TokenizerError};
#[doc(hidden)]
pub use tokenizer::{byte_level_json, json_with_start};
