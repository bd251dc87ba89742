//! Tests streamed raw text against the in-memory loader, with parts of a few hundred bytes.

use std::path::Path;

use parquet::data_type::{ByteArray, ByteArrayType};
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::parser::parse_message_type;
use serde_json::json;

use super::*;
use crate::files::limits::MAX_LINE_BYTES;
use crate::testing::{TestFolder, gzip};
use crate::{
    Dataset, InMemoryFiles, SpecialTokens, StreamedFile, byte_level_json, open_text, open_tokens,
};

const SMALL: TextSizes =
    TextSizes { part_bytes: 320, whole_file_bytes: 40, block_bytes: 50, memory_limit: 1_000 };

/// Returns texts whose lengths vary with `seed`.
fn texts(seed: usize) -> Vec<String> {
    (0..12)
        .map(|row| format!("{row}\n{}end", "the größe ".repeat((row * row + seed) % 9)))
        .collect()
}

fn json_lines(texts: &[String]) -> String {
    texts.iter().map(|text| json!({ "text": text }).to_string() + "\n").collect()
}

fn parquet_file(texts: &[String]) -> Vec<u8> {
    let schema = parse_message_type("message rows { required binary text (UTF8); }").unwrap();
    let mut file = SerializedFileWriter::new(Vec::new(), schema.into(), Arc::default()).unwrap();
    for rows in texts.chunks(5) {
        let values = Vec::from_iter(rows.iter().map(|text| ByteArray::from(text.as_str())));
        let mut group = file.next_row_group().unwrap();
        let mut column = group.next_column().unwrap().unwrap();
        column.typed::<ByteArrayType>().write_batch(&values, None, None).unwrap();
        column.close().unwrap();
        group.close().unwrap();
    }
    file.into_inner().unwrap()
}

fn files_in_all_formats(seed: usize) -> Vec<(&'static str, Vec<u8>)> {
    let texts = texts(seed);
    let lines = json_lines(&texts);
    let from_windows = format!("\u{feff}{}", lines.replace('\n', "\r\n\r\n"));
    vec![
        ("a-empty.txt", Vec::new()),
        ("b-tiny.txt", b"one".into()),
        ("c-tiny.txt", b"two".into()),
        ("lines-gzip.jsonl.gz", gzip(&lines)),
        ("lines-zstd.jsonl.zst", zstd::encode_all(lines.as_bytes(), 1).unwrap()),
        ("lines.jsonl", lines.trim_end().into()),
        ("misnamed.json", gzip(&lines)),
        ("plain-gzip.txt.gz", gzip(texts.concat())),
        ("plain.txt", texts.concat().into()),
        ("rows.parquet", parquet_file(&texts)),
        ("utf16.jsonl", from_windows.encode_utf16().flat_map(u16::to_le_bytes).collect()),
        ("windows.jsonl", from_windows.into()),
        ("without-spaces.txt", "日本語".repeat(40).into()),
    ]
}

/// Returns the hash of all tokens, which is the in-memory loader's digest, and the file count.
fn stream_tokens(
    stream: &Arc<dyn StreamedFiles>,
    tokenizer: &TextTokenizer,
    layout: TextLayout<'_>,
    sizes: TextSizes,
) -> Result<(String, u64), DataError> {
    stream_channel(&Channel::new("train", Path::new("corpus")), stream, tokenizer, layout, sizes)
}

fn stream_channel(
    channel: &Channel<'_>,
    stream: &Arc<dyn StreamedFiles>,
    tokenizer: &TextTokenizer,
    layout: TextLayout<'_>,
    sizes: TextSizes,
) -> Result<(String, u64), DataError> {
    let files = &ShardReader::new("train", stream);
    let mut findings = ChannelFindings::default();
    let source = channel.source();
    let mut examples = ExampleCollector::new(&source, None);
    let text = RawText { channel, files, tokenizer, layout, sizes };
    let shards = text.open(&mut findings, &mut examples)?;

    let mut hasher = blake3::Hasher::new();
    for TokenShard { file, data_offset, tokens } in &shards.shards {
        let bytes = (tokens.end - tokens.start) * shards.token_bytes as u64;
        hasher.update(&shards.files.read(*file, *data_offset..data_offset + bytes)?);
    }
    Ok((hasher.finalize().to_string(), findings.into_text_report(0, 0).files))
}

fn stream_bytes(stream: &Arc<dyn StreamedFiles>) -> Result<(String, u64), DataError> {
    stream_tokens(stream, &TextTokenizer::byte_level(), TextLayout::default(), SMALL)
}

fn assert_same_tokens(seed: usize, tokenizer: &TextTokenizer, layout: TextLayout<'_>) {
    let files = files_in_all_formats(seed);
    let folder = TestFolder::with_files(&Vec::from_iter(files.iter().map(|it| (it.0, &it.1[..]))));
    let loaded =
        open_text(&Channel::new("train", &folder.path("")), 1, 300, tokenizer, layout).unwrap();

    let stream = InMemoryFiles::shared(files);
    for sizes in [TextSizes { part_bytes: 41 + 13 * seed as u64, ..SMALL }, TextSizes::DEFAULT] {
        let streamed = stream_tokens(&stream, tokenizer, layout, sizes).unwrap();
        assert_eq!(streamed, (loaded.digest().to_owned(), loaded.report().files), "{sizes:?}");
    }
}

#[test]
fn every_format_gives_the_loaded_bytes_wherever_it_is_cut() {
    for seed in 0..12 {
        assert_same_tokens(seed, &TextTokenizer::byte_level(), TextLayout::default());
    }
}

#[test]
fn separators_and_special_tokens_match_those_of_loaded_text() {
    let mut definition: serde_json::Value = serde_json::from_str(&byte_level_json()).unwrap();
    let without_end = TextTokenizer::from_json(&definition.to_string()).unwrap();
    definition["added_tokens"] = json!([{
        "id": 257, "content": "<|endoftext|>", "special": true,
        "single_word": false, "lstrip": false, "rstrip": false, "normalized": false,
    }]);
    let with_end = TextTokenizer::from_json(&definition.to_string()).unwrap();
    assert_eq!(with_end.end_of_text(), Some(257));

    let special_tokens = Some(SpecialTokens { start: Some(1), ends: &[257] });
    assert_same_tokens(9, &without_end, TextLayout::default());
    assert_same_tokens(10, &with_end, TextLayout::default());
    assert_same_tokens(11, &with_end, TextLayout { special_tokens, ..TextLayout::default() });
}

#[test]
fn a_declared_encoding_gives_the_tokens_of_utf8_loaded_and_streamed() {
    let tokenizer = &TextTokenizer::byte_level();
    let layout = TextLayout::default();
    for (name, text) in [("a.jsonl", json_lines(&texts(0))), ("a.txt", texts(0).concat())] {
        let utf8 = InMemoryFiles::shared([(name, text.clone().into_bytes())]);
        let expected = stream_tokens(&utf8, tokenizer, layout, SMALL).unwrap().0;

        let bytes = encoding_rs::WINDOWS_1252.encode(&text).0.into_owned();
        let folder = TestFolder::with_files(&[(name, &bytes[..])]);
        let path = folder.path("");
        let content_type = Some("text/plain; charset=cp1252");
        let channel = &Channel { content_type, ..Channel::new("train", &path) };
        assert_eq!(open_tokens(channel, 1, 256).unwrap().digest(), expected.as_str());

        let stream = InMemoryFiles::shared([(name, bytes)]);
        assert!(stream_bytes(&stream).is_err(), "nothing is guessed");
        for sizes in [SMALL, TextSizes::DEFAULT] {
            let streamed = stream_channel(channel, &stream, tokenizer, layout, sizes).unwrap();
            assert_eq!(streamed.0, expected);
        }
    }
}

#[test]
fn a_mistyped_text_column_lists_the_keys() {
    let layout = TextLayout { text_column: Some("txet"), ..TextLayout::default() };
    for name in ["a.jsonl", "a.txt"] {
        let stream = InMemoryFiles::shared([(name, json_lines(&texts(0)).into_bytes())]);
        for sizes in [SMALL, TextSizes::DEFAULT] {
            let result = stream_tokens(&stream, &TextTokenizer::byte_level(), layout, sizes);
            let error = result.unwrap_err().to_string();
            assert!(error.contains("`txet` (keys of the first row: `text`)"), "{error}");
        }
    }
}

#[test]
fn errors_name_the_bad_file() {
    let lines = json_lines(&texts(0));
    let cases: [(&str, Vec<u8>, &str); 8] = [
        ("b.jsonl.gz", gzip(&lines)[..70].into(), "`b.jsonl.gz`: cannot be read"),
        (
            "b.parquet",
            parquet_file(&texts(0))[..700].into(),
            "`b.parquet`: cannot be read as Parquet",
        ),
        ("b.jsonl", lines[..lines.len() - 5].into(), "b.jsonl (from byte "),
        ("b.jsonl", vec![0; 500], "`b.jsonl`: not text"),
        ("b.json", json!(texts(0)).to_string().into(), "`b.json`: its first line is not a row"),
        ("b.arrow", vec![0xff; 8], "`to_parquet`"),
        ("b.jsonl.xz", b"\xfd7zXZ\0".into(), "`b.jsonl.xz`: cannot be read"),
        ("a-2-of-3.txt", b"text".into(), "`a-1-of-3.txt`: this shard is missing"),
    ];
    for (name, content, expected) in cases {
        let first_name = if name.contains("-of-") { "a-0-of-3.txt" } else { "a.txt" };
        let stream = InMemoryFiles::shared([(first_name, b"text".to_vec()), (name, content)]);
        let error = stream_bytes(&stream).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_truncated_compressed_file_is_never_accepted() {
    let lines = json_lines(&texts(0));
    for content in [gzip(&lines), zstd::encode_all(lines.as_bytes(), 1).unwrap()] {
        for length in 4..content.len() {
            let stream = InMemoryFiles::shared([("a.jsonl.gz", content[..length].to_vec())]);
            assert!(stream_bytes(&stream).is_err(), "{length}");
        }
    }
}

#[test]
fn an_overlong_row_costs_only_itself() {
    let rows = "{\"text\": \"short\"}\n".repeat(200);
    let long_row = format!("{{\"text\": \"{}\"}}\n", "a".repeat(MAX_LINE_BYTES + (5 << 20)));
    let count_tokens = |content: String| {
        let stream = InMemoryFiles::shared([("a.jsonl", content.into_bytes())]);
        let channel =
            Channel { stream: Some(&stream), ..Channel::new("train", Path::new("corpus")) };
        open_tokens(&channel, 1, 256).unwrap().report().tokens
    };
    assert_eq!(count_tokens(format!("{rows}{long_row}{rows}")), count_tokens(rows.repeat(2)));
    assert_eq!(count_tokens(long_row + rows.as_str()), count_tokens(rows));
}

#[test]
fn streamed_examples_have_the_tokens_and_loss_masks_of_loaded_ones() {
    let completion = json!({ "prompt": "a question", "completion": "an answer" });
    let chat = json!({ "messages": [
        { "role": "user", "content": "hi" }, { "role": "assistant", "content": "hello" },
    ]});
    let files = [
        ("a.jsonl", format!("{completion}\n{completion}\n").into_bytes()),
        ("b.jsonl.gz", gzip(format!("{chat}\n"))),
        ("c.txt", b"plain text".to_vec()),
    ];
    let folder = TestFolder::with_files(&Vec::from_iter(files.iter().map(|it| (it.0, &it.1[..]))));
    let path = folder.path("");
    let channel = Channel::new("train", &path);
    let loaded = open_tokens(&channel, 16, 256).unwrap();

    let stream = InMemoryFiles::shared(files);
    let streamed = open_tokens(&Channel { stream: Some(&stream), ..channel }, 16, 256).unwrap();
    // The digest of examples covers their loss masks.
    assert!(streamed.is_packed());
    assert_eq!((streamed.digest(), streamed.len()), (loaded.digest(), loaded.len()));
}

#[derive(Debug)]
struct OptionalStream(Arc<dyn StreamedFiles>);

impl StreamedFiles for OptionalStream {
    fn file_count(&self) -> usize {
        self.0.file_count()
    }

    fn file(&self, file: usize) -> StreamedFile {
        self.0.file(file)
    }

    fn start_read(&self, file: usize, range: Range<u64>) -> PendingRead {
        self.0.start_read(file, range)
    }

    fn is_optional(&self) -> bool {
        true
    }
}

#[test]
fn text_is_streamed_automatically_only_beyond_the_limits_of_the_loader() {
    let open = |name: &str, content: Vec<u8>| {
        let files = InMemoryFiles::shared([("a.txt", vec![b'a'; 500]), (name, content)]);
        let stream: Arc<dyn StreamedFiles> = Arc::new(OptionalStream(files));
        stream_bytes(&stream)
    };

    assert!(matches!(open("b.txt", vec![b'b'; 499]), Err(DataError::NotStreamed { .. })));
    open("b.txt", vec![b'b'; 500]).unwrap();

    let large_file_with_few_tokens = json!({ "text": "b", "url": "u".repeat(1_000) }).to_string();
    open("b.jsonl.gz", gzip(large_file_with_few_tokens)).unwrap();
}
