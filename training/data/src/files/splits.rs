//! Selects a dataset split by channel name. Datasets often ship as one folder with a training and a
//! held-out split: `train-images…` and `t10k-images…`, `train.csv` and `test.csv`, or `train/` and
//! `val/`.

/// A split, as recognized from a file, folder or channel name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DatasetSplit {
    Train,
    Validation,
    Test,
}

impl DatasetSplit {
    /// Detects the split in names such as `test.csv`, `X_train`, `TrainingSet`, `val2017` or
    /// `t10k-images`.
    pub(super) fn from_name(name: &str) -> Option<Self> {
        let mut words = vec![String::new()];
        let mut was_lowercase = false;
        for character in name.chars() {
            if !character.is_ascii_alphanumeric()
                || (was_lowercase && character.is_ascii_uppercase())
            {
                words.push(String::new());
            }
            was_lowercase = character.is_ascii_lowercase();
            if let (true, Some(word)) = (character.is_ascii_alphanumeric(), words.last_mut()) {
                word.push(character.to_ascii_lowercase());
            }
        }

        words.iter().find_map(|word| match word.trim_end_matches(|c: char| c.is_ascii_digit()) {
            "train" | "training" => Some(Self::Train),
            "validation" | "valid" | "val" | "dev" | "eval" => Some(Self::Validation),
            "test" | "testing" | "t10k" => Some(Self::Test),
            _ => None,
        })
    }

    /// Returns the splits that suit `channel`, best first.
    pub(super) fn preferred_for(channel: &str) -> [Self; 2] {
        match Self::from_name(channel) {
            Some(Self::Train) => [Self::Train, Self::Train],
            Some(Self::Test) => [Self::Test, Self::Validation],
            _ => [Self::Validation, Self::Test],
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::channel::Channel;
    use crate::files::dataset_files::{Content, select_split};
    use crate::findings::ChannelFindings;

    fn selected_files(channel: &str, names: &[&str]) -> Vec<String> {
        let channel = Channel::new(channel, Path::new("/data"));
        let source = channel.source();
        let files = names.iter().map(|name| source.path.join(name)).collect();
        let mut findings = ChannelFindings::new(&source);
        let selected = select_split(&channel, Content::Rows, files, &mut findings)
            .expect("there is such a part");
        let skipped_count: u64 =
            findings.into_text_report(0, 0).left_out.iter().map(|l| l.count).sum();
        assert_eq!(selected.len() + skipped_count as usize, names.len(), "each is used or named");
        selected.iter().map(|path| source.relative_name(path)).collect()
    }

    #[test]
    fn channel_name_selects_the_split() {
        let files = ["data/train-00000-of-00002.parquet", "data/test-00000-of-00001.parquet"];
        assert_eq!(selected_files("train", &files), files[..1]);
        assert_eq!(selected_files("validation", &files), files[1..]);

        let three_splits = ["train.csv", "val.csv", "test.csv"];
        assert_eq!(selected_files("validation", &three_splits), ["val.csv"]);
        assert_eq!(selected_files("test", &three_splits), ["test.csv"]);
        assert_eq!(
            selected_files("train", &["train/cat/1.png", "test/cat/1.png"]),
            ["train/cat/1.png"]
        );
        assert_eq!(
            selected_files("train", &["t10k-images-idx3", "train-images-idx3"]),
            ["train-images-idx3"]
        );
    }

    #[test]
    fn splits_of_tables_are_selected_at_any_depth() {
        let files = ["a/test.csv", "a/train.csv", "b/test.csv", "b/train.csv", "notes.txt"];
        assert_eq!(selected_files("train", &files), ["a/train.csv", "b/train.csv"]);

        let channel = Channel::new("train", Path::new("/data"));
        let files = ["more.csv", "test.csv", "train.csv"].map(|name| channel.path.join(name));
        let error =
            select_split(&channel, Content::Rows, files.into(), &mut ChannelFindings::default());
        assert!(error.unwrap_err().to_string().contains("`more.csv` is in none of them"));
    }

    #[test]
    fn a_held_out_file_next_to_unnamed_data_is_refused() {
        let channel = Channel::new("train", Path::new("/data"));
        for held_out in ["test.csv", "validation-00000-of-00001.csv"] {
            let files = ["data.csv", held_out].map(|name| channel.path.join(name));
            let mut findings = ChannelFindings::default();
            let error = select_split(&channel, Content::Rows, files.into(), &mut findings);
            assert!(error.unwrap_err().to_string().contains("`data.csv` is in none of them"));
        }
        let documents = ["blood_test.txt", "x_ray.txt"];
        assert_eq!(selected_files("train", &documents), documents);
    }

    #[test]
    fn a_table_next_to_its_compressed_form_is_refused() {
        let channel = Channel::new("train", Path::new("/data"));
        let files = ["a.csv", "a.csv.gz"].map(|name| channel.path.join(name));
        let error =
            select_split(&channel, Content::Rows, files.into(), &mut ChannelFindings::default());
        assert!(error.unwrap_err().to_string().contains("both `a.csv` and `a.csv.gz`"));

        let files = ["a.csv", "b.csv.gz", "images-idx3-ubyte", "images-idx3-ubyte.gz"];
        assert_eq!(selected_files("train", &files), files);
    }

    #[test]
    fn the_name_of_an_image_is_no_split() {
        let channel = Channel::new("train", Path::new("/data"));
        let files = ["cat/test_1.png", "cat/train_1.png"].map(|name| channel.path.join(name));
        let mut findings = ChannelFindings::default();
        let selected = select_split(&channel, Content::Images, files.to_vec(), &mut findings);
        assert_eq!(selected.unwrap(), files);
    }

    #[test]
    fn a_held_out_channel_reads_its_only_file_whatever_its_name() {
        let channel = Channel::new("test", Path::new("/data"));
        let source = channel.source();
        let files = vec![source.path.join("train.json")];
        let mut findings = ChannelFindings::new(&source);
        assert_eq!(
            select_split(&channel, Content::Rows, files.clone(), &mut findings).expect("read"),
            files
        );
        let warnings = findings.into_text_report(0, 0).warnings;
        assert!(warnings[0].contains("training data, such as `train.json`"), "{warnings:?}");
    }

    #[test]
    fn all_files_are_used_without_multiple_splits() {
        for files in [
            &["part-1.csv", "part-2.csv"][..],
            &["train-1.csv", "train-2.csv"],
            // Here `train` is a class of vehicle.
            &["bus/1.png", "train/1.png", "car/1.png"],
            &["data.csv", "test.py", "train.py"],
        ] {
            assert_eq!(selected_files("train", files), files);
        }
    }
}
