//! Fuzzes RecordIO, libsvm, JSON vectors and table cells, as training data and as inference
//! requests. Also fuzzes IDX headers, Megatron's indexes and image shards.

#![no_main]

extern crate self as data;
extern crate self as ops;

#[path = "../../training/tables/src"]
mod table_modules {
    pub mod cell;
    pub mod chunk;
    pub mod collector;
    pub mod columns;
    pub mod formats;
    pub mod inputs;
    pub mod message;
    pub mod open;
    pub mod options;
    pub mod packed;
    pub mod partitions;
    pub mod plan;
    pub mod preprocessor;
    pub mod progress;
    pub mod reading;
    pub mod response;
    pub mod store;
    pub mod table;
}

#[path = "../../training/data/src"]
mod data_modules {
    pub mod channel;
    pub mod error;
    pub mod files {
        pub mod limits;
        pub mod local_streams;
        pub mod range_reader;
        pub mod shard_reader;
        pub mod source;
        pub mod splits;
        pub mod streamed;
        pub mod walk;
    }
    pub mod findings;
}

#[path = "../../training/data/src/text/megatron.rs"]
mod megatron;
#[path = "../../training/data/src/text/raw/blocks.rs"]
mod text_blocks;

#[path = "../../training/data/src/images/stream"]
mod images {
    mod record;
    mod recordio;
    mod webdataset;

    /// Replaces a module that needs the image decoders.
    mod encoded_images {
        pub fn has_image_extension(path: &std::path::Path) -> bool {
            crate::has_extension(path, &["png"])
        }
    }

    /// Checks that each image is at the offset that the parser reports.
    pub fn check_shard(shard: &[u8]) {
        let check = &mut |_, parsed: Result<record::ImageRecord, String>| {
            if let Ok(record::ImageRecord { bytes, offset: Some(offset), .. }) = parsed {
                assert!(shard[offset as usize..].starts_with(&bytes));
            }
            Ok(())
        };
        let _ = recordio::read_records(shard, check);
        let _ = webdataset::read_records(shard, check);
    }

    /// Builds a tar file with valid checksums from lines of the form `NAME CONTENT`.
    pub fn build_tar(lines: &[u8]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (name, content) in
            String::from_utf8_lossy(lines).lines().filter_map(|it| it.split_once(' '))
        {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            let _ = builder.append_data(&mut header, name, content.as_bytes());
        }
        builder.into_inner().unwrap()
    }
}

use std::borrow::Cow;
use std::path::Path;

use cohort_fuzz::items;
use table_reader::excerpt;

use self::channel::Channel;
use self::data_modules::*;
use self::error::DataError;
use self::files::range_reader::RangeReader;
use self::files::source::has_extension;
use self::files::streamed::{StreamedFiles, finish_read};
use self::findings::ChannelFindings;
use self::options::{TableOptions, TargetKind};
use self::table_modules::*;

items!(
    "training/data/src/rows/columns.rs",
    "const LABEL_COLUMN_NAMES",
    "fn is_index_column",
    "fn canonical_label"
);
items!("training/data/src/images/idx.rs", "fn parse_idx");

const RECORDIO_MAGIC: [u8; 4] = 0xced7_230a_u32.to_le_bytes();

macro_rules! vectorized {
    ($body:expr) => {{ $body }};
}
use vectorized;

cohort_fuzz::fuzz!(fuzz_input);

fn fuzz_input(bytes: &[u8]) {
    if let Ok((dimensions, content)) = parse_idx(bytes, &[0x801, 0x803, 0x804]) {
        assert_eq!(dimensions.iter().product::<usize>(), content.len());
    }
    if let Ok(Some(offset)) = formats::recordio::find_frame(bytes) {
        assert!(bytes[offset as usize..].starts_with(&RECORDIO_MAGIC));
    }
    if let Ok(header) = megatron::IndexHeader::parse(bytes, bytes.len() as u64) {
        let fields = header.last_sequence_fields();
        let [length, offset] = fields.map(|range| &bytes[range.start as usize..range.end as usize]);
        header.data_bytes(length, offset);
    }
    for boundary in [text_blocks::Boundary::Line, text_blocks::Boundary::Word] {
        let mut rest = bytes;
        let block = boundary.read_block(&mut rest, bytes.len() as u64 / 2).unwrap();
        assert!(str::from_utf8(bytes).is_err() || str::from_utf8(&block).is_ok());
        assert_eq!([&block[..], rest].concat(), bytes);
    }
    // Add the RecordIO frame here, so that mutations can change a message's length.
    let length = (bytes.len() as u32).to_le_bytes();
    let padding = bytes.len().wrapping_neg() % 4;
    let framed = [&RECORDIO_MAGIC, &length, bytes, &[0; 3][..padding]].concat();
    let bytes = if bytes.starts_with(b"\n") && !bytes.starts_with(&RECORDIO_MAGIC) {
        &framed
    } else {
        bytes
    };
    images::check_shard(bytes);
    images::check_shard(&images::build_tar(bytes));

    cohort_fuzz::save_input(bytes);
    // Parquet files are left to the `parquet` fuzzer.
    if cohort_fuzz::decompress(bytes).is_none_or(|content| content.starts_with(b"PAR1")) {
        return;
    }
    let target = [TargetKind::None, TargetKind::Number, TargetKind::Classes(None)][bytes.len() % 3];
    let channel = Channel::new("train", Path::new(cohort_fuzz::INPUT_FILE));
    let channel = Channel { allow_skipped: true, ..channel };
    let Ok(table) = table::Table::open(&channel, &TableOptions::default(), target) else { return };
    assert_eq!(table.read_sparse(0..table.rows()).unwrap().labels.len() as u64, table.rows());
    let request = message::InferenceRequest::new("", "", bytes);
    let _ = table.preprocessor().parse_sparse(&request);
    // Only learners that need them ask for dense rows.
    if table.features() < 1_000 {
        table.read_dense(0..table.rows()).unwrap();
        let _ = table.preprocessor().parse_dense(&request);
    }
}
