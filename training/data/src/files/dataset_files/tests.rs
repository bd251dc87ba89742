//! Tests the choice of files, and that loading, streaming and packing agree on it.

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

use super::*;
use crate::testing::{TestFolder, gzip};
use crate::{
    BlockInput, Channel, Dataset, InMemoryFiles, PackOptions, TextLayout, TextTokenizer, open_text,
    pack,
};

fn select(channel: &str, files: &[(&str, u64)]) -> Result<Vec<String>, String> {
    let source = DataSource::channel(channel, Path::new("data"));
    let files =
        Vec::from_iter(files.iter().map(|it| ListedFile { path: it.0.into(), bytes: it.1 }));
    let selected = select_text_files(&source, &files, false, &mut ChannelFindings::default());
    let selected = selected.map_err(|error| error.to_string())?;
    Ok(selected.into_iter().map(|file| files[file].path.display().to_string()).collect())
}

#[test]
fn splits_are_selected_at_any_depth() {
    let names = ["README.md", "a/test.txt", "a/train.txt", "b/train/1.txt", "b/val/1.txt", "x.py"];
    let files = names.map(|name| (name, 1));
    assert_eq!(select("train", &files).unwrap(), ["a/train.txt", "b/train/1.txt"]);
    assert_eq!(select("validation", &files).unwrap(), ["b/val/1.txt"]);

    let code = ["test.py", "tokenizer.py", "train.py"];
    assert_eq!(select("train", &code.map(|name| (name, 1))).unwrap(), code);

    let error = select("train", &[("all.txt", 2), ("test.txt", 1), ("train.txt", 1)]).unwrap_err();
    assert!(error.contains("`all.txt` is in none of them"), "{error}");
    let error = select("train", &[("test.txt", 1), ("valid.txt", 1)]).unwrap_err();
    assert!(error.contains("has no split for `train`"), "{error}");
}

#[test]
fn megatron_partitions_are_read_once() {
    let files = |merged_bytes: u64| {
        [
            ("c_0_text_document.bin", 4),
            ("c_0_text_document.idx", 9),
            ("c_1_text_document.bin", 6),
            ("c_1_text_document.idx", 9),
            ("c_text_document/cache/GPTDataset_indices/1-GPTDataset-train-description.txt", 9),
            ("c_text_document.bin", merged_bytes),
            ("c_text_document.idx", 9),
        ]
    };
    let selected = select("train", &files(10)).unwrap();
    assert_eq!(selected, ["c_text_document.bin", "c_text_document.idx"]);
    assert_eq!(select("train", &files(12)).unwrap().len(), 6);
}

/// A folder's files, and the text that they hold for training. `None` means that it is refused.
type RandomFolder = (Vec<(String, Vec<u8>)>, Option<String>);

fn random_folder(seed: u64) -> RandomFolder {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut below = |limit: usize| rng.next_u32() as usize % limit;
    let parent = ["", "data/", "en/v1/"][below(3)];
    let separator = ["-", "/"][below(2)];
    let mut files = Vec::new();
    let mut documents = Vec::new();
    let mut is_refused = false;

    for split in &["train", "test", "validation"][..1 + below(3)] {
        let total = 2 + below(3);
        let missing = below(6 * total);
        is_refused |= *split == "train" && missing < total;

        for number in (0..total).filter(|number| *number != missing) {
            let text = format!("{split} text {number} {}", below(1_000));
            let rows = format!("{{\"text\": \"{text}\"}}\n").repeat(2);
            let (ending, content, copies) = match below(5) {
                0 => (".txt", text.clone().into_bytes(), 1),
                1 => (".jsonl", rows.into_bytes(), 2),
                2 => (".json.gz", gzip(rows), 2),
                3 => (".jsonl.zstd", zstd::encode_all(rows.as_bytes(), 1).unwrap(), 2),
                _ => ("", rows.into_bytes(), 2),
            };
            files.push((format!("{parent}{split}{separator}{number}-of-{total}{ending}"), content));
            if *split == "train" {
                documents.extend(vec![text; copies]);
            }
        }
    }

    for name in ["README.md", "_SUCCESS", ".cache/a.txt", "dataset_info.json", "a.md5"] {
        if below(2) == 0 {
            files.push((name.to_owned(), b"not data".to_vec()));
        }
    }
    if below(8) == 0 {
        files.push((format!("{parent}train{separator}more.zip"), b"PK\x03\x04".to_vec()));
        is_refused = true;
    }
    (files, (!is_refused).then(|| documents.join("\0")))
}

/// Returns all of a channel's bytes, or `None` if it is refused.
fn read_text(channel: &Channel<'_>) -> Option<String> {
    let tokenizer = TextTokenizer::byte_level();
    let dataset = open_text(channel, 1, 256, &tokenizer, TextLayout::default()).ok()?;
    let batch = dataset.microbatch(&Vec::from_iter(0..dataset.len()), None).unwrap();
    let BlockInput::Tokens(inputs) = batch.input else { panic!("expected tokens") };
    let mut tokens: Vec<i32> = inputs.into_data().iter().collect();
    let targets: Vec<i32> = batch.targets.into_data().iter().collect();
    tokens.extend(targets.last());
    Some(tokens.into_iter().map(|token| char::from(token as u8)).collect())
}

#[test]
fn random_folders_give_the_same_documents_loaded_streamed_and_packed() {
    for seed in 0..100 {
        let (files, expected) = random_folder(seed);
        let folder = TestFolder::with_files(&[]);
        for (name, content) in &files {
            folder.write(&format!("set/{name}"), content);
        }
        let (path, output) = (folder.path("set"), folder.path("set.pack"));

        let loaded = Channel::new("train", &path);
        assert_eq!(read_text(&loaded), expected, "seed {seed}, loaded");

        let stream = InMemoryFiles::shared(files);
        let streamed = Channel { stream: Some(&stream), ..loaded };
        assert_eq!(read_text(&streamed), expected, "seed {seed}, streamed");

        let report = pack(PackOptions {
            inputs: vec![path.clone()],
            output: output.clone(),
            tokenizer: None,
            extensions: Vec::new(),
            encoding: None,
            text_column: None,
            end_token: None,
            allow_skipped: false,
            progress: &mut |_, _| {},
        });
        let packed = report.ok().and_then(|_| read_text(&Channel::new("train", &output)));
        assert_eq!(packed, expected, "seed {seed}, packed");
    }
}
