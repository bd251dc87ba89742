//! RecordIO, libsvm, vectors in JSON and cells, as training data and as a request. Also the header of IDX.

#![no_main]

extern crate self as data;
extern crate self as ops;

#[path = "../../training/tables/src"]
mod of_tables {
    pub mod answer;
    pub mod cell;
    pub mod collected;
    pub mod columns;
    pub mod formats;
    pub mod inputs;
    pub mod message;
    pub mod open;
    pub mod options;
    pub mod packed;
    pub mod piece;
    pub mod plan;
    pub mod preparation;
    pub mod store;
    pub mod table;
}

#[path = "../../training/data/src"]
mod of_data {
    pub mod channel;
    pub mod error;
    pub mod files {
        pub mod limits;
        pub mod parts;
        pub mod source;
        pub mod walk;
    }
    pub mod findings;
}

use std::borrow::Cow;
use std::path::Path;

use cohort_fuzz::items;
use parquet::record::Field;
use sniff::excerpt;

use self::channel::Channel;
use self::error::DataError;
use self::files::source::has_extension;
use self::findings::Findings;
use self::of_data::*;
use self::of_tables::*;
use self::options::{Options, Target};
use self::{number as parquet_number, text as parquet_text};

items!("training/data/src/rows/columns.rs", "const LABELS", "fn is_index", "fn canonical_label");
items!("training/data/src/rows/parquet.rs", "fn text", "fn number");
items!("training/data/src/images/idx.rs", "fn body");

const MAGIC: [u8; 4] = 0xced7_230a_u32.to_le_bytes();

macro_rules! vectorized {
    ($body:expr) => {{ $body }};
}
use vectorized;

cohort_fuzz::fuzz!(read);

fn read(bytes: &[u8]) {
    if let Ok((dimensions, content)) = body(bytes, &[0x801, 0x803, 0x804]) {
        assert_eq!(dimensions.iter().product::<usize>(), content.len());
    }
    // A message gets its frame, so that it can change its length.
    let (length, padding) = ((bytes.len() as u32).to_le_bytes(), bytes.len().wrapping_neg() % 4);
    let framed = [&MAGIC, &length, bytes, &[0; 3][..padding]].concat();
    let bytes =
        if bytes.starts_with(b"\n") && !bytes.starts_with(&MAGIC) { &framed } else { bytes };
    cohort_fuzz::keep(bytes);
    // The fuzzer `parquet` has these.
    if cohort_fuzz::unpacked(bytes).is_none_or(|content| content.starts_with(b"PAR1")) {
        return;
    }
    let target = [Target::None, Target::Number, Target::Classes(None)][bytes.len() % 3];
    let channel = Channel::new("train", Path::new(cohort_fuzz::INPUT));
    let channel = Channel { allow_skipped: true, ..channel };
    let Ok(table) = table::Table::open(&channel, &Options::default(), target) else { return };
    assert_eq!(table.sparse(0..table.rows()).unwrap().labels.len() as u64, table.rows());
    let request = message::Request::new("", "", bytes);
    let _ = table.preparation().sparse(&request);
    // Only learners that need them ask for dense rows.
    if table.features() < 1_000 {
        table.dense(0..table.rows()).unwrap();
        let _ = table.preparation().dense(&request);
    }
}
