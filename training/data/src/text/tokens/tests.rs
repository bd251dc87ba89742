//! Tests the in-memory token dataset.

use std::path::Path;

use super::*;
use crate::text::pack::TokenWriter;

fn open(path: &Path, length: usize, vocabulary: usize) -> Result<TokenDataset, DataError> {
    open_tokens(&Channel::new("train", path), length, vocabulary)
}

fn write_pack(path: &Path, vocabulary: u32, tokens: &[u32]) {
    let mut writer = TokenWriter::new(Vec::new(), vocabulary);
    writer.write(tokens.iter().copied()).expect("in memory");
    let (bytes, tokens, digest, _) = writer.finish();
    let width = TokenWidth::for_vocabulary(vocabulary);
    let header =
        PackHeader { vocabulary, width, token_count: tokens, digest, tokenizer: Vec::new() };
    std::fs::write(path, [header.encode(), bytes].concat()).expect("writes");
}

fn inputs_and_targets(dataset: &TokenDataset, indices: &[u64]) -> (Vec<i64>, Vec<i64>) {
    let batch = dataset.microbatch(indices, None).expect("in range");
    assert_eq!(batch.tokens, (indices.len() * dataset.sequence_length) as u64);
    let BlockInput::Tokens(input) = batch.input else { panic!("text is tokens") };
    assert_eq!(input.dims(), [indices.len(), dataset.sequence_length]);
    (input.into_data().iter().collect(), batch.targets.into_data().iter().collect())
}

#[test]
fn windows_do_not_overlap_in_targets_for_any_width() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("a.pack");
    for (vocabulary, base) in [(256, 200), (60_000, 50_000), (1 << 20, 1 << 19)] {
        let tokens: Vec<u32> = (0..8).map(|i| base + i).collect();
        write_pack(&path, vocabulary, &tokens);
        let dataset = open(&path, 3, 1 << 20).expect("opens");

        // Seven targets fill two windows, and one token is dropped.
        assert_eq!(
            (dataset.len(), dataset.token_count(), dataset.vocabulary()),
            (2, 8, vocabulary as usize)
        );
        let tokens_at = |offsets: [i64; 6]| offsets.map(|o| i64::from(base) + o).to_vec();
        let expected = (tokens_at([3, 4, 5, 0, 1, 2]), tokens_at([4, 5, 6, 1, 2, 3]));
        assert_eq!(inputs_and_targets(&dataset, &[1, 0]), expected);
        assert!(dataset.microbatch(&[2], None).is_err());
    }
}

#[test]
fn a_split_takes_the_last_windows() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("a.txt");
    std::fs::write(&path, "0123456789").expect("writes");
    let dataset = open(&path, 1, 256).expect("opens");

    let (train, validation) = dataset.clone().split(0.33);
    let validation = validation.expect("three windows");
    assert_eq!((train.len(), validation.len()), (6, 3));
    assert_eq!(inputs_and_targets(&validation, &[0]).0, [i64::from(b'6')]);
    assert!(train.microbatch(&[6], None).is_err());
    assert!(dataset.clone().split(0.01).1.is_none() && dataset.split(1.0).1.is_none());
}

#[test]
fn folders_of_text_are_bytes_with_separators() {
    let folder = tempfile::tempdir().expect("a folder");
    std::fs::write(folder.path().join("b.txt"), "yz").expect("writes");
    std::fs::write(folder.path().join("a.txt"), "x").expect("writes");
    std::fs::write(folder.path().join("c.bin"), [0xff, 0xfe]).expect("writes");

    let dataset = open(folder.path(), 3, 256).expect("opens");
    assert_eq!(inputs_and_targets(&dataset, &[0]), (vec![120, 0, 121], vec![0, 121, 122]));
    assert_eq!(
        (dataset.digest(), dataset.tokenizer()),
        (blake3::hash(b"x\0yz").to_hex().as_str(), None)
    );
}

#[test]
fn corrupt_packs_and_incompatible_data_are_rejected() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("a.pack");
    let open_error = |sequence_length, vocabulary| {
        let result = open(&path, sequence_length, vocabulary);
        result.expect_err("unfit").to_string()
    };

    write_pack(&path, 300, &[1, 2, 3, 4]);
    let intact_pack = std::fs::read(&path).expect("reads");
    assert!(
        open_error(4, 300).contains("has 4 tokens, expected at least 5"),
        "{}",
        open_error(4, 300)
    );
    assert!(open_error(2, 299).contains("vocabulary of 300, but the model's is 299"));
    assert!(open_error(0, 300).contains("sequence length is 0"));

    for (content, message) in [
        (intact_pack[..intact_pack.len() - 1].to_vec(), "fewer than the 8 bytes"),
        ([intact_pack.as_slice(), &[0]].concat(), "more than the 8 bytes"),
        ([&intact_pack[..intact_pack.len() - 1], &[1]].concat(), "tokens are damaged"),
        (intact_pack[..50].to_vec(), "the header ends after 50 of 96 bytes"),
        (vec![0; 10], "not text"),
        (Vec::new(), "contains no text; skipped: 1 (empty)"),
    ] {
        std::fs::write(&path, content).expect("writes");
        assert!(
            open_error(2, 300).contains(message),
            "found `{}`, not `{message}`",
            open_error(2, 300)
        );
    }

    // The checksums are valid, but one token is outside the vocabulary.
    let tokens = [299u16, 300].map(u16::to_le_bytes).concat();
    let width = TokenWidth::Two;
    let digest = blake3::hash(&tokens);
    let header =
        PackHeader { vocabulary: 300, width, token_count: 2, digest, tokenizer: Vec::new() };
    std::fs::write(&path, [header.encode(), tokens].concat()).expect("writes");
    assert!(open_error(1, 300).contains("token 300 is outside"), "{}", open_error(1, 300));
}
