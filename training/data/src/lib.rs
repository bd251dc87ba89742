//! Reads the data that jobs train on: images and tokens, from untrusted files.
//!
//! This crate is independent of how training is distributed and scheduled. It has two invariants:
//! every decoded size is checked before memory is allocated, and a digest depends only on contents
//! and their order, never on file names, compression or the machine. The exception is streamed
//! image files and Megatron files, whose sizes and versions stand for their contents.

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
mod mixture;
mod rows;
#[cfg(test)]
mod testing;
mod text;
mod tokenizer;

pub use channel::{Channel, LocalChannels};
pub use check::check_channels;
pub use dataset::{BlockInput, Dataset, Microbatch, SampleStream, SequencePacking};
pub use error::DataError;
pub use files::local_streams::{InMemoryFiles, prepare_locally};
pub use files::overlap::check_test_channel;
pub use files::range_reader::{RangeReader, StreamedChunks};
pub use files::requests::answer_files_request;
pub use files::source::{DataSource, has_extension};
pub use files::streamed::{PendingRead, PrepareTask, StreamedFile, StreamedFiles, finish_read};
pub use findings::ChannelFindings;
pub use images::augment::AugmentOptions;
pub use images::geometry::ImageShape;
pub use images::geometry::{ImageGeometry, ImageInputError};
pub use images::labels::excerpt;
pub use images::stream::{holds_only_image_archives, images_clearly_exceed_memory};
pub use images::{
    IMAGE_CONTENT_TYPES, ImageDataset, ImageOptions, holds_images, open_images, open_listed_images,
};
pub use manifest::{ManifestError, ManifestLine, ManifestReader};
pub use mixture::{JobDatasets, MixedSource, indices_within};
pub use rows::columns::{LABEL_COLUMN_NAMES, canonical_label, is_index_column};
pub use rows::parquet_records::for_each_parquet_record;
pub use text::DOCUMENT_SEPARATOR;
pub use text::conversation::{Conversation, Message, MessagesError, is_blank, read_messages};
pub use text::crates::{find_crate_sources, read_crate_names};
pub use text::examples::UNLEARNABLE_DATA_WARNINGS;
pub use text::layout::{ChatRenderer, RenderScope, SpecialTokens, TextLayout};
pub use text::loss_masking::FineTuningOptions;
pub use text::packer::open_tokenizer;
pub use text::packer::{PackOptions, PackReport, pack, pack_sources};
pub use text::raw::needs_streaming;
pub use text::recipe::build_pack_from_recipe;
pub use text::shards::{MEGATRON_HINT, holds_token_shards};
pub use text::tokens::open_text;
pub use text::tokens::{TokenDataset, open_tokens};
pub use text::tools::{Tool, ToolCall, ToolsError, json_error_message, read_tools};
pub use tokenizer::{MAX_TOKENIZER_BYTES, StreamingDecoder, TextTokenizer, TokenizerError};
#[doc(hidden)]
pub use tokenizer::{byte_level_json, json_with_start_token};
