//! Tests streamed text against the in-memory dataset, and with damaged shards.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::files::shard_reader::ShardReader;
use crate::testing::{CountedReads, TestFolder};
use crate::text::megatron;
use crate::text::pack::{PackHeader, TokenWidth};
use crate::{
    BlockInput, Channel, Dataset, InMemoryFiles, SpecialTokens, StreamedFiles, TextLayout,
    TextTokenizer, TokenDataset, needs_streaming, open_text, open_tokens,
};

type Files<'a> = [(&'a str, &'a [u8])];

fn in_memory(files: &Files<'_>) -> Arc<dyn StreamedFiles> {
    InMemoryFiles::shared(files.iter().map(|(name, content)| (*name, content.to_vec())))
}

fn open(files: &Files<'_>, sequence_length: usize) -> Result<TokenDataset, String> {
    let stream = in_memory(files);
    let channel = Channel { stream: Some(&stream), ..Channel::new("train", Path::new("corpus")) };
    open_tokens(&channel, sequence_length, 256).map_err(|error| error.to_string())
}

fn pack_header(tokens: &[u8], tokenizer: &[u8]) -> PackHeader {
    PackHeader {
        vocabulary: 256,
        width: TokenWidth::One,
        token_count: tokens.len() as u64,
        digest: blake3::hash(tokens),
        tokenizer: tokenizer.to_vec(),
    }
}

/// Returns a pack in format 1.
fn pack_with_tokenizer(tokens: &[u8], tokenizer: &[u8]) -> Vec<u8> {
    [&pack_header(tokens, tokenizer).encode(), tokens].concat()
}

fn pack_with_checksums(tokens: &[u8]) -> Vec<u8> {
    let folder = TestFolder::with_files(&[("a", &pack(tokens))]);
    pack_header(tokens, b"").complete_file(&folder.path("a")).unwrap();
    std::fs::read(folder.path("a")).unwrap()
}

fn pack(tokens: &[u8]) -> Vec<u8> {
    pack_with_tokenizer(tokens, b"")
}

/// Returns a Megatron index with one sequence.
fn megatron_index(type_code: u8, token_count: u32) -> Vec<u8> {
    let one = 1u64.to_le_bytes();
    let length = token_count.to_le_bytes();
    [&megatron::MAGIC[..], &one, &[type_code], &one, &one, &length, &[0; 16]].concat()
}

/// Returns the inputs and the targets of all samples.
fn all_tokens(dataset: &TokenDataset) -> [Vec<i32>; 2] {
    let batch = dataset.microbatch(&Vec::from_iter(0..dataset.len()), None).unwrap();
    let BlockInput::Tokens(inputs) = batch.input else { panic!("expected tokens") };
    [inputs.into_data(), batch.targets.into_data()].map(|data| data.iter().collect())
}

#[test]
fn a_folder_of_packs_has_the_samples_of_one_pack_with_all_documents() {
    for lengths in [[1, 1, 60], [7, 8, 50], [20, 1, 21], [9_000, 3, 14_000]] {
        let text =
            |length: usize| Vec::from_iter((length..2 * length).map(|it| (it % 251 + 1) as u8));
        let texts = lengths.map(text);
        let [first, second, third] = texts.each_ref().map(|text| pack(text));
        let folder = TestFolder::with_files(&[("all", &pack(&texts.join(&0)))]);
        let path = folder.path("all");

        for sequence_length in [1, 2, 3, 7, 8] {
            let streamed =
                open(&[("a", &first), ("b", &second), ("c", &third)], sequence_length).unwrap();
            let loaded = open_tokens(&Channel::new("train", &path), sequence_length, 256).unwrap();
            assert!(streamed.report().streamed);
            assert_ne!(streamed.digest(), loaded.digest(), "their sample orders differ");

            let (streamed, streamed_validation) = streamed.split(0.25);
            let (loaded, loaded_validation) = loaded.split(0.25);
            assert_eq!(all_tokens(&streamed), all_tokens(&loaded));
            assert_eq!(
                all_tokens(&streamed_validation.unwrap()),
                all_tokens(&loaded_validation.unwrap())
            );
        }
    }
}

#[test]
fn the_jobs_end_token_separates_packs_whose_tokenizer_has_no_usual_one() {
    let json = r#"{"model": {"type": "BPE", "vocab": {"a": 0, "b": 1, "<e>": 2}, "merges": []}}"#;
    let tokenizer = TextTokenizer::from_json(json).unwrap();
    let content = pack_with_tokenizer(&[0, 1], json.as_bytes());
    let stream = in_memory(&[("a", &content), ("b", &content)]);
    let channel = Channel { stream: Some(&stream), ..Channel::new("train", Path::new("corpus")) };
    let read = |special_tokens: Option<SpecialTokens<'static>>, reads_all_files: bool| {
        let layout = TextLayout { special_tokens, reads_all_files, ..TextLayout::default() };
        let dataset = open_text(&channel, 1, 256, &tokenizer, layout).unwrap();
        let warnings = dataset.report().warnings.concat();
        let [inputs, _] = all_tokens(&dataset);
        (inputs, warnings.contains(TextTokenizer::NO_SEPARATOR_WARNING))
    };

    let end = Some(SpecialTokens { start: None, ends: &[2] });
    assert_eq!(read(end, false), (vec![0, 1, 2, 0], false));
    assert_eq!(read(end, true), (vec![0, 1, 0], false));
    assert_eq!(read(None, false), (vec![0, 1, 0], true));
}

#[test]
fn checksums_change_neither_the_samples_nor_the_digest() {
    for length in [200, 4_096, 4_097, 1_100_000] {
        let tokens = Vec::from_iter((0..length).map(|it: usize| (it % 251) as u8));
        let (old, new) = (pack(&tokens), pack_with_checksums(&tokens));
        let expected = open(&[("a", &old), ("b", &old), ("c", &old)], 100).unwrap();
        let mixed = open(&[("a", &new), ("b", &old), ("c", &new)], 100).unwrap();
        assert_eq!(mixed.digest(), expected.digest());
        assert!(all_tokens(&mixed) == all_tokens(&expected), "{length} tokens");

        let folder = TestFolder::with_files(&[("a", &new)]);
        let loaded = open_tokens(&Channel::new("train", &folder.path("a")), 100, 256).unwrap();
        assert_eq!(loaded.digest(), blake3::hash(&tokens).to_hex().as_str());
    }
}

#[test]
fn a_damaged_block_or_checksum_fails_the_samples_that_need_it() {
    let intact = pack_with_checksums(&[7; 10_001]);
    // The header has 96 bytes, and the last of the three checksums starts 8 bytes later.
    for offset in [104, intact.len() - 1] {
        let mut damaged = intact.clone();
        damaged[offset] ^= 1;

        let dataset = open(&[("a", &damaged)], 100).unwrap();
        assert!(dataset.microbatch(&[0], None).is_ok());
        let error = dataset.microbatch(&[99], None).unwrap_err().to_string();
        assert!(
            error.contains("`a`: the tokens between bytes 8300 and 10109 are damaged"),
            "{error}"
        );
    }
}

#[test]
fn samples_that_are_read_in_order_share_their_requests() {
    let tokens = Vec::from_iter(0..=250).repeat(300);
    let count = Arc::new(AtomicUsize::new(0));
    let files = in_memory(&[("a", &pack(&tokens))]);
    let stream: Arc<dyn StreamedFiles> =
        Arc::new(CountedReads { files, count: Arc::clone(&count) });
    let channel = Channel { stream: Some(&stream), ..Channel::new("train", Path::new("corpus")) };
    let dataset = open_tokens(&channel, 16, 256).unwrap();
    let expected = all_tokens(&dataset);

    count.store(0, Ordering::Relaxed);
    dataset.stream().unwrap().hold_range(0..dataset.len());
    assert_eq!(all_tokens(&dataset), expected);
    assert_eq!(count.load(Ordering::Relaxed), 2);
}

#[test]
fn megatron_files_of_every_integer_type_are_concatenated() {
    for (type_code, width) in [(1, 1), (3, 2), (8, 2), (4, 4), (5, 8)] {
        let encode =
            |tokens: [u64; 3]| tokens.map(|it| it.to_le_bytes()[..width].to_vec()).concat();
        let index = megatron_index(type_code, 3);
        let first = encode([1, 2, 3]);
        let second = encode([4, 255, 6]);
        let files: &Files<'_> =
            &[("a.bin", &first), ("a.idx", &index), ("b.bin", &second), ("b.idx", &index)];

        assert_eq!(all_tokens(&open(files, 2).unwrap()), [[1, 2, 3, 4], [2, 3, 4, 255]]);
    }
}

#[test]
fn only_data_that_cannot_be_loaded_are_streamed_automatically() {
    let pack = &pack(b"some text");
    let index = &megatron_index(1, 2);
    let is_streamed =
        |files: &Files<'_>| needs_streaming("train", &in_memory(files), false).unwrap();

    assert!(is_streamed(&[(".DS_Store", b"x"), ("README.md", b"x"), ("a", pack), ("b.bin", pack)]));
    assert!(is_streamed(&[("a.bin", b"ab"), ("a.idx", index)]));
    assert!(is_streamed(&[("a.pack", b"damaged"), ("license.pack", pack), ("vocab.json", b"{}")]));
    assert!(!is_streamed(&[("a.pack", pack), ("b.txt", b"its source")]));
    assert!(!is_streamed(&[("a.bin", b"text"), ("a.idx", b"more text")]));
    assert!(!is_streamed(&[("README.md", b"the only text")]));
    assert!(!needs_streaming("train", &in_memory(&[("a.pack", pack)]), true).unwrap());
}

#[test]
fn a_stray_file_among_packs_is_an_error() {
    let files: &Files<'_> = &[("a.pack", &pack(&[7; 1_000])), ("notes.txt", b"packed today")];
    assert!(!needs_streaming("train", &in_memory(files), false).unwrap());
    assert!(open(files, 1).unwrap_err().contains("`notes.txt`: is not a pack"));
    let folder = TestFolder::with_files(files);
    let error = open_tokens(&Channel::new("train", &folder.path("")), 1, 256).unwrap_err();
    assert!(error.to_string().contains("but also `notes.txt`"), "{error}");

    // A large tokenizer does not make the pack's source look like a stray file.
    let pack = pack_with_tokenizer(b"source", &[b' '; 1_000]);
    let files = in_memory(&[("a.pack", &pack), ("a.txt", b"source")]);
    assert!(!ShardReader::new("train", &files).is_mostly_shards().unwrap());
}

#[test]
fn an_incomplete_megatron_path_gets_a_hint() {
    let tokens = &[1, 0, 0, 0];
    let folder = TestFolder::with_files(&[
        ("both/a.bin", tokens),
        ("both/a.idx", &megatron_index(8, 2)),
        ("lone/a.bin", tokens),
    ]);

    for name in ["both/a", "both/a.bin", "both/a.idx", "lone"] {
        let error = open_tokens(&Channel::new("train", &folder.path(name)), 1, 256).unwrap_err();
        assert!(error.to_string().contains(crate::MEGATRON_HINT), "{error}");
    }
    assert!(open(&[("a.bin", tokens)], 1).unwrap_err().contains(crate::MEGATRON_HINT));
}

#[test]
fn errors_name_the_bad_shard() {
    let good = &pack(b"some text");
    let other_tokenizer = &pack_with_tokenizer(b"some text", b"{}");
    let index = &megatron_index(8, 2);
    let cases: [(&Files<'_>, &str); 11] = [
        (&[("a", good), ("b", &good[..100])], "`b`: has 100 bytes, but its header declares 105"),
        (&[("a", good), ("b", &good[..50])], "`b`: the header ends after 50"),
        (&[("a", good), ("b", b"")], "`b`: is not a pack"),
        (&[("a", good), ("b", other_tokenizer)], "`b`: has a different tokenizer than `a`"),
        (&[("a", other_tokenizer), ("b", good)], "`b`: has a different tokenizer than `a`"),
        (&[("p-01-of-03", good), ("p-03-of-03", good)], "`p-02-of-03`: this shard is missing"),
        (&[("a.idx", index)], "`a.bin` is missing"),
        (&[("a.bin", b"1234"), ("a.idx", index), ("b.bin", b"1234")], "`b.idx` is missing"),
        (&[("a.bin", b"12"), ("a.idx", index)], "`a.bin`: has 2 bytes, but its index declares 4"),
        (&[("a.bin", b"1234"), ("a.idx", &index[..40])], "`a.idx`: has 40 bytes"),
        (&[("a.bin", b"1234"), ("a.idx", &megatron_index(7, 1))], "expected integer tokens"),
    ];
    for (files, expected) in cases {
        let error = open(files, 1).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }

    let error = open(&[("p-0-of-3", good), ("p-1-of-3", good)], 1).unwrap_err();
    assert!(error.contains("`p-2-of-3`: this shard is missing"), "{error}");

    let dataset = open(&[("a.bin", &[1, 0, 0, 1]), ("a.idx", index)], 1).unwrap();
    let error = dataset.microbatch(&[0], None).unwrap_err().to_string();
    assert!(
        error.contains("`a.bin`: token 256 at position 1 is outside the vocabulary"),
        "{error}"
    );
}

#[test]
fn a_damaged_index_is_rejected_or_changes_no_token() {
    for bit in 0..8 * megatron_index(8, 3).len() {
        let mut index = megatron_index(8, 3);
        index[bit / 8] ^= 1 << (bit % 8);

        if let Ok(dataset) = open(&[("a.bin", &[1, 0, 2, 0, 3, 0]), ("a.idx", &index)], 1) {
            assert_eq!(all_tokens(&dataset), [[1, 2], [2, 3]], "bit {bit}");
        }
    }
}
