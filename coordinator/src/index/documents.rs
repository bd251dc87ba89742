//! Stores the JSON documents of archived records. Documents of one kind are very similar, so each
//! is compressed with an earlier one as its zstd dictionary, which shrinks it to a twentieth.

use std::collections::btree_map::{BTreeMap, Entry};
use std::io;

use coordinator_core::{RecordKey, Versioned};
use history::records::SEGMENT_BYTES_MAX;
use rusqlite::{Connection, OptionalExtension, Result, params};
use zstd::bulk::{Compressor, Decompressor};
use zstd::zstd_safe::{CParameter, get_frame_content_size};

use super::value::damaged;

/// A document without a dictionary is not compressed. A dictionary is deleted with the last
/// document that uses it.
pub(super) const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS documents (row INTEGER PRIMARY KEY, dictionary INTEGER, bytes BLOB);
    CREATE TABLE IF NOT EXISTS dictionaries (dictionary INTEGER PRIMARY KEY, kind TEXT, uses INTEGER, bytes BLOB);
    CREATE INDEX IF NOT EXISTS dictionaries_of_kind ON dictionaries (kind);";
/// Selects the version, document and dictionary for [`parse_document`], followed by the id.
pub(super) const SELECT: &str = "SELECT version, documents.bytes, dictionaries.bytes, id FROM records \
                                 CROSS JOIN documents USING (row) LEFT JOIN dictionaries USING (dictionary)";
/// Shorter documents are not compressed.
const COMPRESSED_BYTES_MIN: usize = 128;
const DICTIONARY_BYTES_MAX: usize = 32 << 10;
/// A batch gets a new dictionary once this many documents use the newest one, because documents
/// change over time.
const USES_MAX: i64 = if cfg!(test) { 5 } else { 1_000 };

/// A document as it is stored.
pub(super) struct Packed {
    dictionary: Option<i64>,
    bytes: Vec<u8>,
}

/// The dictionary that one batch uses for each kind, with its number.
#[derive(Default)]
pub(super) struct Dictionaries(BTreeMap<String, (i64, Vec<u8>)>);

impl Dictionaries {
    /// Makes sure that the batch has a dictionary for this document's kind.
    pub(super) fn provide(&mut self, db: &Connection, kind: &str, json: &[u8]) -> Result<()> {
        if json.len() < COMPRESSED_BYTES_MIN || self.0.contains_key(kind) {
            return Ok(());
        }

        let text = "SELECT dictionary, bytes, uses FROM dictionaries WHERE kind = ? ORDER BY dictionary DESC";
        let read = |found: &rusqlite::Row<'_>| Ok((found.get(0)?, found.get(1)?, found.get(2)?));
        let dictionary = match db.prepare_cached(text)?.query_row([kind], read).optional()? {
            Some((number, bytes, ..USES_MAX)) => (number, bytes),
            _ => {
                let bytes = json[..json.len().min(DICTIONARY_BYTES_MAX)].to_vec();
                let text = "INSERT INTO dictionaries VALUES (NULL, ?, 0, ?)";
                (db.prepare_cached(text)?.insert(params![kind, bytes])?, bytes)
            }
        };

        self.0.insert(kind.to_owned(), dictionary);
        Ok(())
    }

    /// Returns a function that compresses documents, for use on one thread. A document stays
    /// uncompressed if zstd runs out of memory.
    pub(super) fn packer(&self) -> impl FnMut(&RecordKey, &[u8]) -> Packed {
        let mut compressors = BTreeMap::new();
        let mut compress = move |number: i64, dictionary: &[u8], json: &[u8]| -> io::Result<_> {
            let compressor = match compressors.entry(number) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => {
                    let mut compressor = Compressor::with_dictionary(1, dictionary)?;
                    compressor.set_parameter(CParameter::ChecksumFlag(true))?;
                    new.insert(compressor)
                }
            };
            // Copy the result, to drop the buffer's spare capacity.
            Ok(compressor.compress(json)?.as_slice().to_vec())
        };

        move |key, json| {
            let dictionary = self.0.get(&key.kind).filter(|_| json.len() >= COMPRESSED_BYTES_MIN);
            match dictionary.map(|(number, bytes)| (*number, compress(*number, bytes, json))) {
                Some((number, Ok(bytes))) => Packed { dictionary: Some(number), bytes },
                _ => Packed { dictionary: None, bytes: json.to_vec() },
            }
        }
    }
}

/// Changes documents within one transaction. Call [`DocumentWriter::finish`] before committing.
pub(super) struct Writer<'a> {
    db: &'a Connection,
    /// The change in each dictionary's use count.
    uses: BTreeMap<i64, i64>,
}

impl<'a> Writer<'a> {
    pub(super) fn new(db: &'a Connection, dictionaries: &Dictionaries) -> Self {
        Self { db, uses: dictionaries.0.values().map(|(number, _)| (*number, 0)).collect() }
    }

    pub(super) fn insert(&mut self, row: i64, Packed { dictionary, bytes }: Packed) -> Result<()> {
        self.count(dictionary, 1);
        let values = params![row, dictionary, bytes];
        self.db.prepare_cached("INSERT INTO documents VALUES (?, ?, ?)")?.execute(values).map(drop)
    }

    pub(super) fn remove(&mut self, row: i64) -> Result<()> {
        let text = "DELETE FROM documents WHERE row = ? RETURNING dictionary";
        let dictionary = self.db.prepare_cached(text)?.query_row([row], |found| found.get(0))?;
        self.count(dictionary, -1);
        Ok(())
    }

    fn count(&mut self, dictionary: Option<i64>, more: i64) {
        if let Some(number) = dictionary {
            *self.uses.entry(number).or_default() += more;
        }
    }

    pub(super) fn finish(self) -> Result<()> {
        for (number, more) in self.uses {
            let text = "UPDATE dictionaries SET uses = uses + ? WHERE dictionary = ?";
            self.db.prepare_cached(text)?.execute([more, number])?;
            let text = "DELETE FROM dictionaries WHERE dictionary = ? AND uses = 0";
            self.db.prepare_cached(text)?.execute([number])?;
        }
        Ok(())
    }
}

/// Decodes a row returned by [`SELECT_DOCUMENT`].
pub(super) fn read(found: &rusqlite::Row<'_>) -> Result<Versioned> {
    let bytes = found.get_ref(1)?.as_blob()?;
    let decompress = |dictionary| {
        let length = get_frame_content_size(bytes).ok()?.filter(|it| *it <= SEGMENT_BYTES_MAX)?;
        Decompressor::with_dictionary(dictionary).ok()?.decompress(bytes, length as usize).ok()
    };

    let json = match found.get_ref(2)?.as_blob_or_null()? {
        Some(dictionary) => decompress(dictionary).ok_or_else(damaged)?.into(),
        None => bytes.into(),
    };
    Ok(Versioned { version: found.get::<_, i64>(0)?.cast_unsigned(), json })
}
