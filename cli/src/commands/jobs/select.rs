//! What `cluster jobs` lists, and in which order.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use api::records::Workload;
use api::spec::Spec;

use crate::args::Jobs;
use crate::error::{CliError, Result};

/// Keeps those that the options select, and sorts them.
pub fn select(mut all: Vec<Workload<Spec>>, args: &Jobs) -> Result<Vec<Workload<Spec>>> {
    let tag = |text: &String| {
        let (key, value) = text
            .split_once('=')
            .ok_or_else(|| CliError::usage(format!("--tag {text}: expected KEY=VALUE")))?;
        Ok((key.to_owned(), value.to_owned()))
    };
    let tags = args.tag.iter().map(tag).collect::<Result<Vec<_>>>()?;
    let text = args.text.as_deref().unwrap_or_default().to_lowercase();
    all.retain(|one| {
        let texts = [one.id.to_string(), runs(&one.spec), one.status.reason.clone()];
        (args.state.is_empty() || args.state.contains(&one.status.phase))
            && tags.iter().all(|(key, value)| one.tags.get(key) == Some(value))
            && texts.iter().any(|found| found.to_lowercase().contains(&text))
    });
    let (key, is_reversed) = order(args);
    let direct = |order: Ordering| if is_reversed { order.reverse() } else { order };
    all.sort_by_key(|one| one.status.submitted_ms);
    match key {
        "" => {}
        "name" => all.sort_by(|a, b| direct(natural(&a.id).cmp(&natural(&b.id)))),
        metric if !all.is_empty() && all.iter().all(|one| value(one, metric).is_none()) => {
            let found = all.iter().flat_map(|one| {
                let model = one.status.model.iter().flat_map(|model| model.metrics.keys());
                model.chain(one.status.metrics.keys()).cloned()
            });
            let found = found.collect::<BTreeSet<_>>().into_iter().collect::<Vec<_>>().join(", ");
            let text = format!("--sort {metric}: no job has this metric (found: name, {found})");
            return Err(CliError::usage(text));
        }
        metric => all.sort_by(|a, b| match (value(a, metric), value(b, metric)) {
            (Some(a), Some(b)) => direct(a.total_cmp(&b)),
            // Those without the metric are the last.
            (a, b) => b.is_some().cmp(&a.is_some()),
        }),
    }
    Ok(all)
}

/// The metric by which they are sorted.
pub fn metric(args: &Jobs) -> Option<&str> {
    Some(order(args).0).filter(|key| !["", "name"].contains(key))
}

/// The key of `--sort`, and whether the largest come first.
fn order(args: &Jobs) -> (&str, bool) {
    let sort = args.sort.as_deref().unwrap_or_default();
    sort.strip_prefix('-').map_or((sort, false), |key| (key, true))
}

/// The last value of a metric.
pub fn value(one: &Workload<Spec>, metric: &str) -> Option<f64> {
    let model = one.status.model.as_ref().map(|model| &model.metrics);
    model.and_then(|metrics| metrics.get(metric)).or(one.status.metrics.get(metric)).copied()
}

/// The algorithm, the model or the program.
pub fn runs(spec: &Spec) -> String {
    match spec {
        Spec::Job(job) => job.algorithm.clone(),
        Spec::Endpoint(endpoint) => endpoint.model.to_string(),
        Spec::Command(command) => {
            let image = command.image.iter().map(|image| image.name.as_str());
            let words = image.chain(command.argv.iter().map(String::as_str));
            words.collect::<Vec<_>>().join(" ")
        }
    }
}

/// A key that sorts `a-2` before `a-10`.
fn natural(name: impl AsRef<str>) -> String {
    let parts = name.as_ref().as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit());
    let padded = parts.map(|part| {
        let text = String::from_utf8_lossy(part);
        if part[0].is_ascii_digit() { format!("{text:0>20}") } else { text.into_owned() }
    });
    padded.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_in_names_sort_by_their_value() {
        let mut names = ["a-10", "a-2", "b", "a-2-x", "a"];
        names.sort_by_key(|name| natural(name));
        assert_eq!(names, ["a", "a-2", "a-2-x", "a-10", "b"]);
    }
}
