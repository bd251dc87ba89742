//! Job files with `--set`, `cluster.toml`, units, search spaces and the names of images.

#![no_main]

use std::fmt::{Debug, Display};
use std::str::FromStr;

use api::config::ClusterConfig;
use api::space::{Range, Space};
use api::spec::image::Reference;
use api::units::{ByteSize, Span};
use api::{Address, JobSpec, Name, document};

cohort_fuzz::fuzz!(read);

/// A value of `--set` or a word, and in the next lines a file.
fn read(bytes: &[u8]) {
    let Some((word, file)) = cohort_fuzz::first_line(bytes) else { return };
    let overrides = Vec::from_iter(word.contains('=').then(|| word.to_owned()));
    if let Ok(job) = JobSpec::parse(file, "job.toml", "/folder".as_ref(), &overrides) {
        let _ = (job.batch.microbatches(), job.selections(), job.changed(&overrides));
    } else if let Ok(config) = document::parse::<ClusterConfig>(file, "cluster.toml") {
        let _ = config.validate();
    }
    for range in Space::parse(&[word]).unwrap_or_default().ranges().values() {
        let _ = (range.count(), [0.0, 0.5, 1.0].map(|at| range.position(&range.value(at))));
    }
    if let Ok(name) = Reference::parse(word) {
        assert_eq!(name.to_string(), word);
    }
    reads_back::<Address>(word);
    reads_back::<ByteSize>(word);
    reads_back::<Name>(word);
    reads_back::<Range>(word);
    reads_back::<Span>(word);
}

fn reads_back<T: FromStr + Display + Debug + PartialEq>(text: &str) {
    if let Ok(value) = text.parse::<T>() {
        assert_eq!(value.to_string().parse().ok(), Some(value));
    }
}
