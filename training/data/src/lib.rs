//! Reads the data that jobs train on: images and tokens, from untrusted files.
//!
//! This crate is independent of how training is distributed and scheduled. It has two invariants:
//! every decoded size is checked before memory is allocated, and a digest depends only on contents
//! and their order, never on file names, compression or the machine.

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
pub use check::check_channels;
pub use dataset::{BlockInput, Dataset, Microbatch, SequencePacking};
pub use error::DataError;
pub use files::source::{DataSource, has_extension};
pub use findings::ChannelFindings;
pub use images::augment::AugmentOptions;
pub use images::geometry::ImageShape;
pub use images::geometry::{ImageGeometry, ImageInputError};
pub use images::labels::excerpt;
pub use images::{
    IMAGE_CONTENT_TYPES, ImageDataset, ImageOptions, open_images, open_listed_images,
};
pub use manifest::{ManifestError, ManifestLine, ManifestReader};
pub use rows::columns::{LABEL_COLUMN_NAMES, canonical_label, is_index_column};
pub use rows::parquet::{field_to_f32 as parquet_number, field_to_string as parquet_text};
pub use rows::parquet_records::for_each_parquet_record;
pub use text::DOCUMENT_SEPARATOR;
pub use text::conversation::{Conversation, Message, MessagesError, is_blank, read_messages};
pub use text::crates::{find_crate_sources, read_crate_names};
pub use text::layout::{ChatRenderer, RenderScope, SpecialTokens, TextLayout};
pub use text::loss_masking::FineTuningOptions;
pub use text::packer::open_tokenizer;
pub use text::packer::{PackOptions, PackReport, pack};
pub use text::recipe::build_pack_from_recipe;
pub use text::tokens::open_text;
pub use text::tokens::{TokenDataset, open_tokens};
pub use text::tools::{Tool, ToolCall, ToolsError, json_error_message, read_tools};
pub use tokenizer::{MAX_TOKENIZER_BYTES, StreamingDecoder, TextTokenizer, TokenizerError};
#[doc(hidden)]
pub use tokenizer::{byte_level_json, json_with_start_token};
