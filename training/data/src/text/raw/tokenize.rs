//! Tokenizes one part of a streamed text channel in bounded memory.

use std::io::{self, BufRead, BufReader, Cursor, Read, Write};
use std::ops::Range;
use std::path::Path;

use encoding_rs::{Encoding, UTF_8};
use table_reader::parquet::{corruption_message, has_signature};
use table_reader::{DecodedContent, ParquetFile, TableSource, Utf8Reader, decode_as};

use super::blocks::Boundary;
use super::{FileSlice, PartSummary, RawText};
use crate::error::DataError;
use crate::files::dataset_files::is_named_like_corpus;
use crate::files::range_reader::{RangeReader, StreamedChunks};
use crate::files::source::{DataSource, XZ_MAGIC, detect_archive, has_extension};
use crate::findings::ChannelFindings;
use crate::text::examples::ExampleCollector;
use crate::text::json_rows::{
    ROW_FORMAT_HINT, RowFormat, TEXT_COLUMN_HINT, describe_missing_key, describe_unrecognized_rows,
    resembles_object,
};
use crate::text::layout::{TextDocument, TextLayout};
use crate::text::loss_masking::FineTuningOptions;
use crate::text::pack::TokenWriter;
use crate::text::packer::DocumentPacker;
use crate::text::shards::has_shard_signature;
use crate::text::text_rows::TextRowReader;
use crate::text::{FORMAT_DETECTION_ROWS, TextFile};

/// This many leading bytes decide a large file's encoding and row format.
const HEAD_BYTES: u64 = 64 << 10;
/// Few rows are decoded at once, since each may be a book.
const PARQUET_BATCH_ROWS: usize = 32;

type TextReader = Box<dyn BufRead + Send>;

/// Why a file was not read to its end.
enum FileError {
    /// Becomes a finding, which the job may allow.
    Unusable(String),
    Fatal(DataError),
}

impl From<io::Error> for FileError {
    fn from(error: io::Error) -> Self {
        // If the cause was the store, `prepare` discards the finding.
        Self::Unusable(format!("cannot be read: {error}"))
    }
}

impl From<DataError> for FileError {
    fn from(error: DataError) -> Self {
        Self::Fatal(error)
    }
}

/// Names a task's output in errors.
pub(super) fn output_name() -> DataSource<'static> {
    DataSource::without_channel(Path::new("prepared data"))
}

/// Writes the tokens of `slices` to `output`. Unless `keeps_examples` is set, this stops at the
/// first fine-tuning example.
pub(super) fn tokenize_part(
    text: &RawText<'_>,
    slices: &[FileSlice],
    keeps_examples: bool,
    output: impl Write,
) -> Result<PartSummary, DataError> {
    let target = output_name();
    let writer = TokenWriter::new(output, text.tokenizer.vocabulary_size() as u32);
    let mut packer =
        DocumentPacker::new(&target, text.tokenizer, text.layout.special_tokens, writer).for_part();
    let tuning = text.layout.tuning.map(|it| match keeps_examples {
        true => it,
        // The tokens of plain text must not depend on the job's limit, so that other jobs reuse them.
        false => FineTuningOptions { max_length: usize::MAX, ..it },
    });
    let source = text.channel.source();
    let mut examples = ExampleCollector::new(&source, tuning);
    let mut summary = PartSummary::default();
    let encoding = source.encoding()?;

    let open = |slice: &FileSlice| RangeReader::new(&text.files.stream, slice.file, 0..u64::MAX);
    let mut readers = Vec::from_iter(slices.iter().map(open));
    if slices.len() > 1 {
        readers.iter_mut().for_each(RangeReader::prefetch);
    }

    for (slice, reader) in slices.iter().zip(readers) {
        let path = text.files.stream.file_path(slice.file);
        let file = TextFile {
            name: path.display().to_string(),
            // A shard that is not text is damaged, and must not just be listed as skipped.
            expects_text: is_named_like_corpus(&path),
            path,
            encoding,
        };
        let mut tokenizer = SliceTokenizer {
            text,
            layout: TextLayout { tuning, ..text.layout },
            slice,
            file: &file,
            packer: &mut packer,
            examples: keeps_examples.then_some(&mut examples),
            summary: &mut summary,
        };

        match tokenizer.read(reader) {
            Ok(()) => {}
            Err(FileError::Unusable(reason)) => {
                summary.findings.record_unusable_file(&reason, file.name)
            }
            Err(FileError::Fatal(_)) if summary.stopped_at_example => break,
            Err(FileError::Fatal(error)) => return Err(error),
        }
    }

    packer.finish(&mut summary.findings)?;
    let document_count = packer.document_count + examples.count();
    summary.examples = examples.into_sequences(&mut summary.findings);
    let (_, token_count, digest, _) = packer.writer.finish();
    Ok(PartSummary { token_count, document_count, digest: digest.to_string(), ..summary })
}

/// A file that is too large to decode at once.
struct LargeFile {
    /// Yields the whole content, decompressed, in an encoding that is compatible with ASCII.
    reader: TextReader,
    /// The encoding of what `reader` yields.
    encoding: &'static Encoding,
    /// Whether `reader` yields the stored bytes. If not, the first slice reads the whole file.
    can_seek: bool,
    /// `None` for plain text.
    row_format: Option<RowFormat>,
}

/// Adds one slice of a file to a part.
struct SliceTokenizer<'a, 'packer, W> {
    text: &'a RawText<'a>,
    layout: TextLayout<'a>,
    slice: &'a FileSlice,
    file: &'a TextFile,
    packer: &'a mut DocumentPacker<'packer, W>,
    /// If `None`, an example stops the part.
    examples: Option<&'a mut ExampleCollector<'packer>>,
    summary: &'a mut PartSummary,
}

impl<W: Write> SliceTokenizer<'_, '_, W> {
    /// Only a file's first slice reports what concerns the whole file.
    fn is_first(&self) -> bool {
        self.slice.bytes.start == 0
    }

    fn file_size(&self) -> u64 {
        self.text.files.size(self.slice.file)
    }

    fn read(&mut self, mut reader: RangeReader) -> Result<(), FileError> {
        // Athena and Redshift write Parquet files without an extension.
        if has_extension(&self.file.path, &["parquet"]) || has_signature(reader.fill_buf()?) {
            return self.read_parquet();
        }

        let mut findings = ChannelFindings::default();
        let large_file = match self.open_or_read_whole(reader, &mut findings) {
            Err(FileError::Unusable(_)) if !self.is_first() => None,
            result => result?,
        };
        if self.is_first() {
            self.summary.findings.merge(findings);
        }
        large_file.map_or(Ok(()), |file| self.read_large_file(file))
    }

    /// Returns the file if it is large and holds text. Findings about it go to `findings`.
    fn open_or_read_whole(
        &mut self,
        mut reader: RangeReader,
        findings: &mut ChannelFindings,
    ) -> Result<Option<LargeFile>, FileError> {
        check_format(&self.file.path, reader.fill_buf()?, self.layout)
            .map_err(FileError::Unusable)?;
        let (mut reader, _, is_compressed) = TableSource::decompress(Box::new(reader))?;

        let whole_file_bytes = self.text.sizes.whole_file_bytes;
        let may_be_small = self.file_size() <= whole_file_bytes;
        let head_bytes = if may_be_small { whole_file_bytes + 1 } else { HEAD_BYTES };
        let mut head = Vec::new();
        reader.by_ref().take(head_bytes).read_to_end(&mut head)?;
        if may_be_small && head.len() as u64 <= whole_file_bytes {
            let file = self.file;
            self.with_row_reader(&file.name, |rows| {
                let content = decode_as(head, file.encoding);
                file.read_decoded(content, rows.layout, rows.findings, rows.on_text)
            })?;
            return Ok(None);
        }

        let name = self.file.name.as_str();
        let sample = &head[..head.len().min(HEAD_BYTES as usize)];
        let declared = self.file.encoding;
        let encoding = match (Encoding::for_bom(sample), decode_as(sample.to_vec(), declared)) {
            (Some((encoding, _)), _) => encoding,
            // The sample may end inside a character. Real damage is found in its block.
            (None, DecodedContent::Text(..) | DecodedContent::Damaged(_)) => declared,
            (None, DecodedContent::NotText) => {
                self.file.record_not_text(findings);
                return Ok(None);
            }
        };

        let sample = encoding.decode(sample).0.into_owned();
        self.file.check_not_table(&sample, self.layout).map_err(FileError::Unusable)?;

        let mut reader: TextReader = Box::new(BufReader::new(Cursor::new(head).chain(reader)));
        if encoding != UTF_8 {
            findings.note_file(&format!("read as {}", encoding.name()), name);
        }
        let block_encoding = if encoding.is_ascii_compatible() { encoding } else { UTF_8 };
        if encoding != block_encoding {
            reader = Box::new(Utf8Reader::with_encoding(encoding, Box::new(reader)));
        }

        let mut row_format = None;
        let starts_with_long_row =
            !self.layout.trusts_names() && !sample.contains('\n') && resembles_object(&sample);
        if starts_with_long_row || self.file.holds_rows(&sample, self.layout) {
            let mut first_lines = Boundary::Line.read_block(&mut reader, HEAD_BYTES)?;
            if self.detect_row_format(&first_lines, block_encoding).is_err() {
                // One long and unusable row may fill the first block.
                first_lines.extend(Boundary::Line.read_block(&mut reader, HEAD_BYTES)?);
            }
            let format = self
                .detect_row_format(&first_lines, block_encoding)
                .map_err(FileError::Unusable)?;
            findings.note_file(&format.description(self.layout), name);
            row_format = Some(format);
            reader = Box::new(Cursor::new(first_lines).chain(reader));
        }

        findings.count_used_file();
        let can_seek = !is_compressed && encoding.is_ascii_compatible();
        Ok(Some(LargeFile { reader, encoding: block_encoding, can_seek, row_format }))
    }

    fn detect_row_format(
        &self,
        first_lines: &[u8],
        encoding: &'static Encoding,
    ) -> Result<RowFormat, String> {
        // Invalid bytes are reported when their block is read.
        let text = encoding.decode_with_bom_removal(first_lines).0;
        let rows = text.lines().filter(|it| !it.trim().is_empty());
        RowFormat::detect(rows.take(FORMAT_DETECTION_ROWS), self.layout)?.ok_or_else(|| {
            let first_row = text.trim_start().lines().next().unwrap_or_default();
            let detail = describe_unrecognized_rows(first_row, first_row);
            if let Some(key) = self.layout.text_column {
                return describe_missing_key(key, &detail);
            }
            format!(
                "its first line is not a row in a known format{detail}: {TEXT_COLUMN_HINT}, \
                 {ROW_FORMAT_HINT}, or rename it to .txt to train on it as plain text"
            )
        })
    }

    fn read_large_file(&mut self, file: LargeFile) -> Result<(), FileError> {
        let LargeFile { mut reader, encoding, can_seek, row_format } = file;
        let boundary = if row_format.is_some() { Boundary::Line } else { Boundary::Word };
        let mut range = 0..self.file_size();
        if can_seek && self.slice.bytes != range {
            let Range { start, end } = self.slice.bytes;
            range = self.find_cut(start, boundary)?..self.find_cut(end, boundary)?;
            reader = Box::new(self.open_range(range.clone()));
        } else if !self.is_first() {
            return Ok(());
        }

        let location = self.describe_start("byte", range.start);
        let initial_token_bytes = self.packer.flushed_bytes()?;
        let mut offset = range.start;
        let mut line_numbers = 1u64..;
        while !reader.fill_buf()?.is_empty() {
            let block = boundary.read_block(&mut reader, self.text.sizes.block_bytes)?;
            let block_start = offset;
            offset += block.len() as u64;
            let content = Self::decode_block(block, encoding, block_start)?;

            if let Some(row_format) = row_format {
                let lines = content.lines().zip(&mut line_numbers);
                let rows = lines.filter(|(line, _)| !line.trim().is_empty());
                let rows = rows.map(|(line, number)| (number, line));
                self.with_row_reader(&location, |it| it.read_json(rows, "line", row_format))?;
            } else {
                let is_end = range.end == self.file_size() && reader.fill_buf()?.is_empty();
                self.packer.add_fragment(&content, block_start == 0, is_end)?;
            }
        }

        if offset.max(self.file_size()) > self.text.sizes.memory_limit {
            self.summary.oversized_bytes += self.packer.flushed_bytes()? - initial_token_bytes;
        }
        Ok(())
    }

    fn open_range(&self, range: Range<u64>) -> RangeReader {
        RangeReader::new(&self.text.files.stream, self.slice.file, range)
    }

    /// Moves the edge of a slice to the next boundary. Both neighbours find the same one.
    fn find_cut(&self, offset: u64, boundary: Boundary) -> io::Result<u64> {
        if offset == 0 {
            return Ok(0);
        }
        let mut rest = self.open_range(offset..u64::MAX);
        let length = match boundary {
            Boundary::Line => rest.skip_until(b'\n')?,
            Boundary::Word => boundary.read_block(&mut rest, 0)?.len(),
        };
        Ok(offset + length as u64)
    }

    fn decode_block(
        block: Vec<u8>,
        encoding: &'static Encoding,
        offset: u64,
    ) -> Result<String, FileError> {
        let problem = match decode_as(block, encoding) {
            DecodedContent::Text(text, found) if found == encoding => return Ok(text),
            DecodedContent::Damaged(reason) => reason,
            _ => "NUL bytes or other binary data".to_owned(),
        };
        Err(FileError::Unusable(format!(
            "the block from byte {offset} has {problem}, so the rest of its part is not read"
        )))
    }

    fn read_parquet(&mut self) -> Result<(), FileError> {
        let chunks = StreamedChunks::new(&self.text.files.stream, self.slice.file);
        let parquet = match ParquetFile::new(chunks) {
            Ok(parquet) => parquet,
            Err(_) if !self.is_first() => return Ok(()),
            Err(error) => return Err(FileError::Unusable(corruption_message(error))),
        };

        // A slice takes the same share of the row groups as of the bytes.
        let group_count = parquet.metadata.num_row_groups() as u128;
        let group_at = |offset: u64| {
            (group_count * u128::from(offset)).div_ceil(self.file_size().into()) as usize
        };
        let groups = group_at(self.slice.bytes.start)..group_at(self.slice.bytes.end);

        let location = self.describe_start("row group", groups.start as u64);
        let parquet = parquet.with_row_groups(groups);
        let is_usable = self
            .with_row_reader(&location, |it| it.read_parquet_rows(&parquet, PARQUET_BATCH_ROWS))?;
        if is_usable && self.is_first() {
            self.summary.findings.count_used_file();
        }
        Ok(())
    }

    /// Names the place from which messages count lines or rows.
    fn describe_start(&self, unit: &str, position: u64) -> String {
        match position {
            0 => self.file.name.clone(),
            _ => format!("{} (from {unit} {position})", self.file.name),
        }
    }

    /// Calls `read` with a reader that passes its documents to the packer.
    fn with_row_reader<T>(
        &mut self,
        file_name: &str,
        read: impl FnOnce(&mut TextRowReader<'_>) -> T,
    ) -> T {
        let PartSummary { findings, stopped_at_example, .. } = &mut *self.summary;
        let on_text = &mut |document: TextDocument| {
            if document.sequences.is_empty() {
                return self.packer.add(document);
            }
            if let Some(examples) = self.examples.as_mut() {
                return examples.add_if_example(document).map(drop);
            }
            *stopped_at_example = true;
            Err(DataError::NotStreamed { channel: self.text.channel.name.to_owned() })
        };
        read(&mut TextRowReader { file_name, layout: self.layout, findings, on_text })
    }
}

/// Rejects files that probably hold training data, but in a format that is not read here.
fn check_format(path: &Path, head: &[u8], layout: TextLayout<'_>) -> Result<(), String> {
    if let Some(archive_kind) = detect_archive(head)? {
        return Err(format!("is {archive_kind}: unpack it first"));
    }
    // With `reads_all_files`, the documents must stay those that stored jobs began with.
    if layout.reads_all_files && head.starts_with(XZ_MAGIC) {
        return Err("is compressed with xz: set hyperparameters.data_files = \"dataset\"".into());
    }
    if has_shard_signature(head) {
        return Err("is tokenized, but other files are not: give them separate folders".into());
    }
    if has_extension(path, &["arrow"]) {
        return Err("is an Arrow file: save the dataset with `to_parquet` or `to_json`".into());
    }
    Ok(())
}
