//! The keys of all objects in the store.
//!
//! Every key that a gang writes contains its generation, so that a gang that was replaced cannot
//! overwrite what its successor has written. Keys are relative to the store's root, without `/` at
//! either end.

use api::{Generation, Name, Rank, Step};

/// The weights within a [`model`] folder.
pub const MODEL_WEIGHTS: &str = "model.safetensors";
/// The descriptor within a [`model`] folder, which is needed to serve the weights.
pub const MODEL_DESCRIPTOR: &str = "model.json";
/// All its files in one, within the [`model`] folder of a job that publishes it.
pub const MODEL_ARCHIVE: &str = "model.tar.gz";
/// The manifest within a [`checkpoint`] folder.
pub const MANIFEST: &str = "manifest.json";

/// The folder with the descriptions of all runs. It is outside of `jobs/`, where a run's own processes can write.
pub const RUNS: &str = "runs";

/// The folder with everything that a workload writes.
pub fn workload(id: &Name) -> String {
    format!("jobs/{id}")
}

/// The folder with the descriptions of the runs that have this name.
pub fn runs_named(name: &Name) -> String {
    format!("{RUNS}/{name}")
}

/// The folder with the description of one run.
pub fn run_folder(name: &Name, id: &Name) -> String {
    format!("{}/{id}", runs_named(name))
}

/// The description of a run.
pub fn run_description(name: &Name, id: &Name) -> String {
    format!("{}/run.json", run_folder(name, id))
}

/// The id of the workload to which a key below `jobs/` or [`RUNS`] belongs.
pub fn workload_id(key: &str) -> Option<&str> {
    match key.split('/').collect::<Vec<_>>()[..] {
        ["jobs", id, ..] | [RUNS, _, id, ..] => Some(id),
        _ => None,
    }
}

/// The id in a key that [`run_description`] made; anything else is `None`.
pub fn parse_run_description(key: &str) -> Option<Name> {
    match key.split('/').collect::<Vec<_>>()[..] {
        [RUNS, _, id, "run.json"] => id.parse().ok(),
        _ => None,
    }
}

/// The folder of all checkpoints of a job.
pub fn checkpoints(job: &Name) -> String {
    format!("jobs/{job}/checkpoints")
}

/// The folder of one checkpoint. Sorted by name, the folders are in the order of steps.
pub fn checkpoint(job: &Name, step: Step, generation: Generation) -> String {
    format!("jobs/{job}/checkpoints/{:012}-{generation}", step.0)
}

/// The manifest of a checkpoint.
pub fn manifest(job: &Name, step: Step, generation: Generation) -> String {
    format!("{}/{MANIFEST}", checkpoint(job, step, generation))
}

/// One rank's shard of a checkpoint. `writer` is unique to the process that writes it, so that a shard
/// that is in a manifest is never replaced.
pub fn shard(job: &Name, step: Step, generation: Generation, rank: Rank, writer: &str) -> String {
    format!("{}/rank-{:05}-{writer}.safetensors", checkpoint(job, step, generation), rank.0)
}

/// The folder of the model that a generation finished.
pub fn model(job: &Name, generation: Generation) -> String {
    format!("{}/{generation}", models(job))
}

/// The folder with the models of all generations.
pub fn models(job: &Name) -> String {
    format!("jobs/{job}/model")
}

/// The generation that wrote an object of a model. `None` for other objects.
pub fn parse_model(job: &Name, key: &str) -> Option<Generation> {
    let (folder, _) = key.rsplit_once('/')?;
    let generation = folder.strip_prefix(&models(job))?.strip_prefix("/g")?;
    let generation = Generation(generation.parse().ok()?);
    (model(job, generation) == folder).then_some(generation)
}

/// The trees of what the processes of a command have saved, of all generations.
pub fn files_trees(command: &Name) -> String {
    format!("jobs/{command}/files/trees")
}

/// The tree with which all hosts of a generation of a command began.
pub fn files_base(command: &Name, generation: Generation) -> String {
    format!("{}/{generation}/base.json", files_trees(command))
}

/// The tree of what a command's processes on one host have saved.
pub fn files_of_host(command: &Name, generation: Generation, worker: &Name) -> String {
    format!("{}/{generation}/hosts/{worker}.json", files_trees(command))
}

/// What was last published of a folder that a command saves, as a tree.
pub(crate) fn files_published(command: &Name, folder: &str) -> String {
    match folder {
        api::spec::buckets::SAVED_CHECKPOINTS => format!("jobs/{command}/files/copied.json"),
        _ => format!("jobs/{command}/files/copied-{}.json", folder.replace('/', "-")),
    }
}

/// Names the only task that may publish them.
pub(crate) fn files_publisher(command: &Name) -> String {
    format!("jobs/{command}/files/publisher")
}

/// The folder with what the processes of a transform have answered so far.
pub fn answers(command: &Name) -> String {
    format!("jobs/{command}/files/answers")
}

/// The content of the files in these trees.
pub fn files_content(command: &Name) -> String {
    format!("jobs/{command}/files/content")
}

/// The content that one host has written.
pub fn files_content_of_host(command: &Name, generation: Generation, worker: &Name) -> String {
    format!("{}/{generation}/{worker}", files_content(command))
}

/// The generation of an object below [`files_trees`] or [`files_content`].
pub fn parse_files(command: &Name, key: &str) -> Option<Generation> {
    let rest = key.strip_prefix(&format!("jobs/{command}/files/"))?;
    let generation = rest.split('/').nth(1)?.strip_prefix('g')?;
    Some(Generation(generation.parse().ok()?))
}

/// The folder of a model that was not trained here. `digest`: a hash of its files.
pub fn imported_model(digest: &str) -> String {
    format!("imported/{digest}")
}

/// The folder of an imported model that is named after the `hash` of its content. The cluster's tag replaces the first
/// digits, so that no cluster deletes a folder that another one uses.
pub fn imported_content(project_prefix: &str, cluster_tag: &str, hash: &str) -> String {
    let rest = hash.get(cluster_tag.len()..).unwrap_or_default();
    imported_model(&format!("{project_prefix}{cluster_tag}{rest}"))
}

/// The tree of the files that a host has added to a model, within a [`model`] folder.
pub fn model_files(model: &str, worker: &Name) -> String {
    format!("{model}/files-{worker}.json")
}

/// Whether an object is such a tree.
pub(crate) fn is_model_files(key: &str) -> bool {
    key.rsplit('/').next().is_some_and(|name| name.starts_with("files-"))
}

/// The folder of all source folders of commands, see `source.rs`.
pub const SOURCES: &str = "source";

/// The folder of those that were sent in a week, counted from the Unix epoch.
pub fn source(week: u64) -> String {
    format!("{SOURCES}/{week}")
}

/// The folder with the content of their files. `prefix`: that of a project, or empty.
pub fn source_content(week: u64, prefix: &str) -> String {
    match prefix {
        "" => format!("{}/content", source(week)),
        _ => format!("{}/{prefix}/content", source(week)),
    }
}

/// The week of an object below [`SOURCES`].
pub fn parse_source(key: &str) -> Option<u64> {
    key.strip_prefix(SOURCES)?.strip_prefix('/')?.split_once('/')?.0.parse().ok()
}

/// The folders of a workload, except those of its models.
pub fn owned(workload: &Name) -> [String; 6] {
    ["checkpoints", "files", "logs", "metrics", "flight", "artifacts"]
        .map(|folder| format!("jobs/{workload}/{folder}"))
}

/// The folder of all segments with the points of a workload's metrics.
pub fn metrics(workload: &Name) -> String {
    format!("jobs/{workload}/metrics")
}

/// The folder of those of one task.
pub fn metrics_of_task(workload: &Name, generation: Generation, rank: Rank) -> String {
    format!("{}/{generation}/{rank}", metrics(workload))
}

/// The folder of those with the points that programs have logged for a run.
pub fn logged_metrics(run: &Name) -> String {
    format!("{}/logged", metrics(run))
}

/// The folder of a cluster's journal, where logged points are first written.
pub fn journal(name: &str) -> String {
    format!("journal/{name}")
}

/// The folder with the queues of a cluster's asynchronous endpoints. `name`: that of its journal.
pub fn queues(name: &str) -> String {
    format!("queues/{name}")
}

/// The folder of a rank's log segments.
pub fn logs(job: &Name, generation: Generation, rank: Rank) -> String {
    format!("jobs/{job}/logs/{generation}/{rank}")
}

/// The folder of the files that were logged for a run.
pub fn artifacts(run: &Name) -> String {
    format!("jobs/{run}/artifacts")
}

/// The folder of the files of a model that was logged with MLflow.
pub fn logged_model(id: &Name) -> String {
    format!("logged-models/{id}/artifacts")
}

/// The folder with the container images of a cluster, which has a folder for each project. `mark`: that of its store.
pub fn images(mark: &str) -> String {
    format!("images/{mark}")
}

/// The folder of all flight logs of a job.
pub fn flights(job: &Name) -> String {
    format!("jobs/{job}/flight")
}

/// The flight log of a rank.
pub fn flight(job: &Name, generation: Generation, rank: Rank) -> String {
    format!("{}/{generation}/{rank}.json", flights(job))
}

/// Reads a key that [`flight`] made; anything else is `None`.
pub fn parse_flight(job: &Name, key: &str) -> Option<(Generation, Rank)> {
    let (generation, rank) = parse_beside_flights(job, key, ".json")?;
    (flight(job, generation, rank) == key).then_some((generation, rank))
}

/// The stacks of a rank, in the same folder as its flight log.
pub fn stacks(job: &Name, generation: Generation, rank: Rank) -> String {
    format!("{}/{generation}/{rank}.stacks.json", flights(job))
}

/// Reads a key that [`stacks`] made; anything else is `None`.
pub fn parse_stacks(job: &Name, key: &str) -> Option<(Generation, Rank)> {
    let (generation, rank) = parse_beside_flights(job, key, ".stacks.json")?;
    (stacks(job, generation, rank) == key).then_some((generation, rank))
}

fn parse_beside_flights(job: &Name, key: &str, suffix: &str) -> Option<(Generation, Rank)> {
    let (generation, rank) =
        key.strip_prefix(&flights(job))?.strip_prefix("/g")?.split_once('/')?;
    let rank = rank.strip_prefix('r')?.strip_suffix(suffix)?;
    Some((Generation(generation.parse().ok()?), Rank(rank.parse().ok()?)))
}

/// Reads a key that [`manifest`] made; anything else is `None`.
pub fn parse_manifest(key: &str) -> Option<(Name, Step, Generation)> {
    let mut parts = key.strip_prefix("jobs/")?.split('/');
    let job: Name = parts.next()?.parse().ok()?;
    let folder = parts.nth(1)?;
    let (step, generation) = folder.split_once("-g")?;
    let step = Step(step.parse().ok()?);
    let generation = Generation(generation.parse().ok()?);
    // Only the exact key is accepted, not for example one with other leading zeros.
    (manifest(&job, step, generation) == key).then_some((job, step, generation))
}

/// The checkpoint that an object of `job` belongs to, and the object's name in its folder. `None` for
/// objects in other folders.
pub fn parse_object<'a>(job: &Name, key: &'a str) -> Option<(Step, Generation, &'a str)> {
    let (folder, file) = key.rsplit_once('/')?;
    let (owner, step, generation) = parse_manifest(&format!("{folder}/{MANIFEST}"))?;
    (owner == *job && !file.is_empty()).then_some((step, generation, file))
}

/// The folder that contains a manifest. `None` if the key is not that of a manifest.
pub fn folder_of(manifest_key: &str) -> Option<&str> {
    parse_manifest(manifest_key)?;
    manifest_key.strip_suffix(MANIFEST)?.strip_suffix('/')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_flight_logs_and_stacks_are_parsed() {
        let job: Name = "digits".parse().expect("a name");
        let key = flight(&job, Generation(7), Rank(12));
        assert_eq!(key, "jobs/digits/flight/g7/r12.json");
        assert_eq!(parse_flight(&job, &key), Some((Generation(7), Rank(12))));
        for bad in ["jobs/digits/flight/g7/r012.json", "jobs/digit/flight/g7/r1.json", "x"] {
            assert_eq!(parse_flight(&job, bad), None, "{bad:?} was accepted");
        }
        let beside = stacks(&job, Generation(7), Rank(12));
        assert_eq!(parse_stacks(&job, &beside), Some((Generation(7), Rank(12))));
        assert_eq!((parse_flight(&job, &beside), parse_stacks(&job, &key)), (None, None));
    }

    #[test]
    fn only_objects_of_the_job_s_checkpoints_are_parsed() {
        let job: Name = "digits".parse().expect("a name");
        let key = shard(&job, Step(7), Generation(2), Rank(1), "ab");
        let name = "rank-00001-ab.safetensors";
        assert_eq!(parse_object(&job, &key), Some((Step(7), Generation(2), name)));
        for bad in ["jobs/digits/checkpoints/7-g2/x", "jobs/digits/model/g2/x", "", "x"] {
            assert_eq!(parse_object(&job, bad), None, "{bad:?} was accepted");
        }
        assert_eq!(parse_object(&"other".parse().expect("a name"), &key), None);
    }

    #[test]
    fn only_keys_of_manifests_are_parsed() {
        let job: Name = "digits".parse().expect("a name");
        let key = manifest(&job, Step(120), Generation(7));
        assert_eq!(key, "jobs/digits/checkpoints/000000000120-g7/manifest.json");
        assert_eq!(parse_manifest(&key), Some((job, Step(120), Generation(7))));
        assert_eq!(folder_of(&key), Some("jobs/digits/checkpoints/000000000120-g7"));
        for bad in [
            "jobs/digits/checkpoints/120-g7/manifest.json",
            "jobs/digits/checkpoints/000000000120-g07/manifest.json",
            "jobs/digits/checkpoints/000000000120-g7/manifest.json/",
            "jobs/digits/checkpoints/000000000120-g7/rank-00000-ab.safetensors",
            "jobs/digits/models/000000000120-g7/manifest.json",
            "jobs/../checkpoints/000000000120-g7/manifest.json",
            "",
        ] {
            assert_eq!(parse_manifest(bad), None, "{bad:?} was accepted");
        }
    }
}
