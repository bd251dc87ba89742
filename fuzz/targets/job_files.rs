//! Fuzzes job files with `--set`, `cluster.toml`, units, search spaces and image names.

#![no_main]

use std::fmt::{Debug, Display};
use std::str::FromStr;

use api::config::ClusterConfig;
use api::space::{ParameterRange, SearchSpace};
use api::spec::image::ImageReference;
use api::units::{ByteSize, TimeSpan};
use api::{Address, JobSpec, Name, document};

cohort_fuzz::fuzz!(fuzz_input);

/// The first line is a `--set` override or a single value. The rest is a TOML file.
fn fuzz_input(bytes: &[u8]) {
    let Some((argument, file)) = cohort_fuzz::split_first_line(bytes) else { return };
    let overrides = Vec::from_iter(argument.contains('=').then(|| argument.to_owned()));
    if let Ok(job) = JobSpec::parse(file, "job.toml", "/folder".as_ref(), &overrides) {
        let _ = (job.batch.microbatches(), job.selections(), job.with_overrides(&overrides));
    } else if let Ok(config) = document::parse::<ClusterConfig>(file, "cluster.toml") {
        let _ = config.validate();
    }
    for range in SearchSpace::parse(&[argument]).unwrap_or_default().ranges().values() {
        let _ = (
            range.value_count(),
            [0.0, 0.5, 1.0].map(|position| range.position(&range.value_at(position))),
        );
    }
    if let Ok(name) = ImageReference::parse(argument) {
        assert_eq!(name.to_string(), argument);
    }
    assert_round_trip::<Address>(argument);
    assert_round_trip::<ByteSize>(argument);
    assert_round_trip::<Name>(argument);
    assert_round_trip::<ParameterRange>(argument);
    assert_round_trip::<TimeSpan>(argument);
}

fn assert_round_trip<T: FromStr + Display + Debug + PartialEq>(text: &str) {
    if let Ok(value) = text.parse::<T>() {
        assert_eq!(value.to_string().parse().ok(), Some(value));
    }
}
