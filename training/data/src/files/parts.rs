//! Data sets often come as one folder with a training part and a held-out part: `train-images…` and
//! `t10k-images…`, `train.csv` and `test.csv`, `train/` and `val/`. The channel's name chooses the
//! part.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use crate::error::DataError;
use crate::files::source::Source;
use crate::findings::Findings;

/// A part, by the words that name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Train,
    Validation,
    Test,
}

impl Part {
    /// The part that a name tells: `test.csv`, `X_train`, `TrainingSet`, `val2017`, `t10k-images`.
    fn of(name: &str) -> Option<Self> {
        let mut words = vec![String::new()];
        let mut was_small = false;
        for letter in name.chars() {
            if !letter.is_ascii_alphanumeric() || (was_small && letter.is_ascii_uppercase()) {
                words.push(String::new());
            }
            was_small = letter.is_ascii_lowercase();
            if let (true, Some(word)) = (letter.is_ascii_alphanumeric(), words.last_mut()) {
                word.push(letter.to_ascii_lowercase());
            }
        }
        words.iter().find_map(|word| match word.trim_end_matches(|c: char| c.is_ascii_digit()) {
            "train" | "training" => Some(Self::Train),
            "validation" | "valid" | "val" | "dev" | "eval" => Some(Self::Validation),
            "test" | "testing" | "t10k" => Some(Self::Test),
            _ => None,
        })
    }

    /// The parts that fit a channel, the best first.
    fn wanted(channel: &str) -> [Self; 2] {
        match Self::of(channel) {
            Some(Self::Train) => [Self::Train, Self::Train],
            Some(Self::Test) => [Self::Test, Self::Validation],
            _ => [Self::Validation, Self::Test],
        }
    }
}

/// Keeps the files of the channel's part, and lists the others in the findings. Parts are
/// recognised by the names in the first folder that holds more than one name.
///
/// # Errors
/// When the folder holds several parts, and none for the channel.
pub(crate) fn choose(
    source: &Source<'_>,
    files: Vec<PathBuf>,
    findings: &mut Findings,
) -> Result<Vec<PathBuf>, DataError> {
    let Some(channel) = source.channel else { return Ok(files) };
    let mut root = source.path.to_owned();
    loop {
        let names: BTreeSet<String> =
            files.iter().filter_map(|path| name_below(&root, path)).collect();
        let parts: BTreeSet<Part> = names.iter().filter_map(|name| Part::of(name)).collect();
        let wanted = Part::wanted(channel).into_iter().find(|part| parts.contains(part));
        // One part beside other names may be a class: a vehicle, for example.
        let is_divided = parts.len() > 1;
        let listed = || Vec::from_iter(names.iter().take(3).map(String::as_str)).join("`, `");
        if wanted.is_none() && is_divided {
            return Err(source.malformed(format!(
                "holds no part for the channel `{channel}`, only `{}`: name its files in the \
                 channel's uri",
                listed()
            )));
        }
        // Programs often give the same name to the file of every channel.
        let has_only_training =
            !names.is_empty() && names.iter().all(|name| Part::of(name) == Some(Part::Train));
        if wanted.is_none() && has_only_training {
            findings.warn(format!(
                "it holds only `{}`: if these are the training data, the metrics of `{channel}` \
                 are too good",
                listed()
            ));
            return Ok(files);
        }
        if is_divided {
            let is_wanted =
                |path: &PathBuf| name_below(&root, path).and_then(|name| Part::of(&name)) == wanted;
            let (kept, others): (Vec<_>, Vec<_>) = files.into_iter().partition(is_wanted);
            for path in others {
                findings.not_data("another part of the data set", source.name_of(&path));
            }
            return Ok(kept);
        }
        let mut names = names.into_iter();
        let (Some(only), None) = (names.next(), names.next()) else { return Ok(files) };
        root.push(only);
    }
}

/// The first name on the way from a folder to a file.
fn name_below(root: &Path, path: &Path) -> Option<String> {
    let first = path.strip_prefix(root).ok()?.components().next()?;
    Some(first.as_os_str().to_string_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept(channel: &str, names: &[&str]) -> Vec<String> {
        let source = Source::channel(channel, Path::new("/data"));
        let files = names.iter().map(|name| source.path.join(name)).collect();
        let mut findings = Findings::new(&source);
        let kept = choose(&source, files, &mut findings).expect("there is such a part");
        let left_out: u64 = findings.of_text(0, 0).left_out.iter().map(|l| l.count).sum();
        assert_eq!(kept.len() + left_out as usize, names.len(), "each is used or named");
        kept.iter().map(|path| source.name_of(path)).collect()
    }

    #[test]
    fn the_channel_chooses_the_part() {
        let files = ["data/train-00000-of-00002.parquet", "data/test-00000-of-00001.parquet"];
        assert_eq!(kept("train", &files), files[..1]);
        assert_eq!(kept("validation", &files), files[1..]);
        let three = ["train.csv", "val.csv", "test.csv"];
        assert_eq!(kept("validation", &three), ["val.csv"]);
        assert_eq!(kept("test", &three), ["test.csv"]);
        assert_eq!(kept("train", &["train/cat/1.png", "test/cat/1.png"]), ["train/cat/1.png"]);
        assert_eq!(
            kept("train", &["t10k-images-idx3", "train-images-idx3"]),
            ["train-images-idx3"]
        );
    }

    #[test]
    fn a_held_out_channel_reads_its_only_file_whatever_its_name() {
        let source = Source::channel("test", Path::new("/data"));
        let (files, mut findings) = (vec![source.path.join("train.json")], Findings::new(&source));
        assert_eq!(choose(&source, files.clone(), &mut findings).expect("read"), files);
        let warnings = findings.of_text(0, 0).warnings;
        assert!(warnings[0].starts_with("it holds only `train.json`"), "{warnings:?}");
    }

    #[test]
    fn names_without_parts_change_nothing() {
        for files in [
            &["part-1.csv", "part-2.csv"][..],
            &["train-1.csv", "train-2.csv"],
            // Vehicles.
            &["bus/1.png", "train/1.png", "car/1.png"],
            &["cat/train_1.png", "cat/test_1.png", "dog/1.png"],
        ] {
            assert_eq!(kept("train", files), files);
        }
    }
}
