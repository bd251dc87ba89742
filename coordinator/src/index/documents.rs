//! Stores the JSON documents of archived records. Documents of one kind are very similar, so each
//! is compressed with an earlier document as its zstd dictionary. This shrinks it to about a
//! twentieth of its size.

use std::collections::btree_map::{BTreeMap, Entry};
use std::io;

use coordinator_core::{RecordKey, VersionedRecord};
use history::records::MAX_SEGMENT_BYTES;
use rusqlite::{Connection, OptionalExtension, Result, params};
use zstd::bulk::{Compressor, Decompressor};
use zstd::zstd_safe::{CParameter, get_frame_content_size};

use super::value::corruption_error;

/// A document without a dictionary is not compressed. A dictionary is deleted with the last
/// document that uses it.
pub(super) const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS documents (row INTEGER PRIMARY KEY, dictionary INTEGER, bytes BLOB);
    CREATE TABLE IF NOT EXISTS dictionaries (dictionary INTEGER PRIMARY KEY, kind TEXT, uses INTEGER, bytes BLOB);
    CREATE INDEX IF NOT EXISTS dictionaries_of_kind ON dictionaries (kind);";
/// Selects the version, document and dictionary for [`parse_document`], followed by the id.
pub(super) const SELECT_DOCUMENT: &str = "SELECT version, documents.bytes, dictionaries.bytes, id FROM records \
                                 CROSS JOIN documents USING (row) LEFT JOIN dictionaries USING (dictionary)";
/// Shorter documents are not compressed.
const MIN_BYTES_TO_COMPRESS: usize = 128;
const MAX_DICTIONARY_BYTES: usize = 32 << 10;
/// A batch gets a new dictionary once this many documents use the newest one, because documents
/// change over time.
const MAX_DICTIONARY_USES: i64 = if cfg!(test) { 5 } else { 1_000 };

/// A document as it is stored.
pub(super) struct StoredDocument {
    dictionary: Option<i64>,
    bytes: Vec<u8>,
}

/// The dictionary id and content that one batch of records uses for each record kind.
#[derive(Default)]
pub(super) struct BatchDictionaries(BTreeMap<String, (i64, Vec<u8>)>);

impl BatchDictionaries {
    /// Makes sure that the batch has a dictionary for this document's kind.
    pub(super) fn ensure_dictionary(
        &mut self,
        db: &Connection,
        kind: &str,
        json: &[u8],
    ) -> Result<()> {
        if json.len() < MIN_BYTES_TO_COMPRESS || self.0.contains_key(kind) {
            return Ok(());
        }

        let sql = "SELECT dictionary, bytes, uses FROM dictionaries WHERE kind = ? ORDER BY dictionary DESC";
        let read_row =
            |sql_row: &rusqlite::Row<'_>| Ok((sql_row.get(0)?, sql_row.get(1)?, sql_row.get(2)?));
        let dictionary = match db.prepare_cached(sql)?.query_row([kind], read_row).optional()? {
            // Reuse the newest dictionary while its use count is below the limit.
            Some((dictionary_id, bytes, ..MAX_DICTIONARY_USES)) => (dictionary_id, bytes),
            _ => {
                let bytes = json[..json.len().min(MAX_DICTIONARY_BYTES)].to_vec();
                let sql = "INSERT INTO dictionaries VALUES (NULL, ?, 0, ?)";
                (db.prepare_cached(sql)?.insert(params![kind, bytes])?, bytes)
            }
        };

        self.0.insert(kind.to_owned(), dictionary);
        Ok(())
    }

    /// Returns a function that compresses documents, for use on one thread. A document stays
    /// uncompressed if zstd runs out of memory.
    pub(super) fn compressor(&self) -> impl FnMut(&RecordKey, &[u8]) -> StoredDocument {
        let mut compressors = BTreeMap::new();
        let mut compress =
            move |dictionary_id: i64, dictionary: &[u8], json: &[u8]| -> io::Result<_> {
                let compressor = match compressors.entry(dictionary_id) {
                    Entry::Occupied(entry) => entry.into_mut(),
                    Entry::Vacant(entry) => {
                        // Compression level 1, for speed.
                        let mut compressor = Compressor::with_dictionary(1, dictionary)?;
                        compressor.set_parameter(CParameter::ChecksumFlag(true))?;
                        entry.insert(compressor)
                    }
                };
                // Copy the result, to drop the buffer's spare capacity.
                Ok(compressor.compress(json)?.as_slice().to_vec())
            };

        move |key, json| {
            let dictionary = self.0.get(&key.kind).filter(|_| json.len() >= MIN_BYTES_TO_COMPRESS);
            match dictionary.map(|(dictionary_id, bytes)| {
                (*dictionary_id, compress(*dictionary_id, bytes, json))
            }) {
                Some((dictionary_id, Ok(bytes))) => {
                    StoredDocument { dictionary: Some(dictionary_id), bytes }
                }
                _ => StoredDocument { dictionary: None, bytes: json.to_vec() },
            }
        }
    }
}

/// Changes documents within one transaction. Call [`DocumentWriter::finish`] before committing.
pub(super) struct DocumentWriter<'a> {
    db: &'a Connection,
    /// The change in each dictionary's use count.
    use_deltas: BTreeMap<i64, i64>,
}

impl<'a> DocumentWriter<'a> {
    pub(super) fn new(db: &'a Connection, dictionaries: &BatchDictionaries) -> Self {
        Self {
            db,
            use_deltas: dictionaries
                .0
                .values()
                .map(|(dictionary_id, _)| (*dictionary_id, 0))
                .collect(),
        }
    }

    pub(super) fn insert(
        &mut self,
        row: i64,
        StoredDocument { dictionary, bytes }: StoredDocument,
    ) -> Result<()> {
        self.adjust_uses(dictionary, 1);
        let values = params![row, dictionary, bytes];
        self.db.prepare_cached("INSERT INTO documents VALUES (?, ?, ?)")?.execute(values).map(drop)
    }

    pub(super) fn remove(&mut self, row: i64) -> Result<()> {
        let sql = "DELETE FROM documents WHERE row = ? RETURNING dictionary";
        let dictionary = self.db.prepare_cached(sql)?.query_row([row], |sql_row| sql_row.get(0))?;
        self.adjust_uses(dictionary, -1);
        Ok(())
    }

    fn adjust_uses(&mut self, dictionary: Option<i64>, delta: i64) {
        if let Some(dictionary_id) = dictionary {
            *self.use_deltas.entry(dictionary_id).or_default() += delta;
        }
    }

    pub(super) fn finish(self) -> Result<()> {
        for (dictionary_id, delta) in self.use_deltas {
            let sql = "UPDATE dictionaries SET uses = uses + ? WHERE dictionary = ?";
            self.db.prepare_cached(sql)?.execute([delta, dictionary_id])?;
            let sql = "DELETE FROM dictionaries WHERE dictionary = ? AND uses = 0";
            self.db.prepare_cached(sql)?.execute([dictionary_id])?;
        }
        Ok(())
    }
}

/// Decodes a row returned by [`SELECT_DOCUMENT`].
pub(super) fn parse_document(sql_row: &rusqlite::Row<'_>) -> Result<VersionedRecord> {
    let bytes = sql_row.get_ref(1)?.as_blob()?;
    let decompress = |dictionary| {
        let length = get_frame_content_size(bytes).ok()?.filter(|it| *it <= MAX_SEGMENT_BYTES)?;
        Decompressor::with_dictionary(dictionary).ok()?.decompress(bytes, length as usize).ok()
    };

    let json = match sql_row.get_ref(2)?.as_blob_or_null()? {
        Some(dictionary) => decompress(dictionary).ok_or_else(corruption_error)?.into(),
        None => bytes.into(),
    };
    Ok(VersionedRecord { version: sql_row.get::<_, i64>(0)?.cast_unsigned(), json })
}
