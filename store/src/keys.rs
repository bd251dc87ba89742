//! The key layout of the store. Keys are relative to the store's root, with no leading or trailing
//! `/`.
//!
//! - A *generation* is one launch of a job's processes. Every key that they write includes their
//!   generation, so processes from before a restart cannot overwrite newer objects.
//! - A *command* is a workload that runs user code.
//! - A *tree* is a JSON listing of a saved folder. The file contents are stored separately.

use api::{Generation, Name, Rank, Step};

/// The weights within a [`model`] folder.
pub const MODEL_WEIGHTS: &str = "model.safetensors";
/// The descriptor within a [`model`] folder, which is needed to serve the weights.
pub const MODEL_DESCRIPTOR: &str = "model.json";
/// An archive of all model files, within the [`model`] folder of a job that publishes its model.
pub const MODEL_ARCHIVE: &str = "model.tar.gz";
/// The manifest within a [`checkpoint`] folder.
pub const MANIFEST: &str = "manifest.json";

/// The folder of run descriptions. It is kept outside `jobs/`, which a run's own processes can
/// write to.
pub const RUNS_FOLDER: &str = "runs";

/// Returns the folder for everything that a workload writes.
pub fn workload(id: &Name) -> String {
    format!("jobs/{id}")
}

/// Returns the folder that describes all runs with this name.
pub fn runs_named(name: &Name) -> String {
    format!("{RUNS_FOLDER}/{name}")
}

/// Returns the folder that holds one run's description.
pub fn run_folder(name: &Name, id: &Name) -> String {
    format!("{}/{id}", runs_named(name))
}

/// Returns the key of a run's description.
pub fn run_description(name: &Name, id: &Name) -> String {
    format!("{}/run.json", run_folder(name, id))
}

/// Extracts the workload ID from a key under `jobs/` or [`RUNS_FOLDER`].
pub fn workload_id(key: &str) -> Option<&str> {
    match key.split('/').collect::<Vec<_>>()[..] {
        ["jobs", id, ..] | [RUNS_FOLDER, _, id, ..] => Some(id),
        _ => None,
    }
}

/// Extracts the run ID from a [`run_description`] key. Returns `None` for other keys.
pub fn parse_run_description(key: &str) -> Option<Name> {
    match key.split('/').collect::<Vec<_>>()[..] {
        [RUNS_FOLDER, _, id, "run.json"] => id.parse().ok(),
        _ => None,
    }
}

/// Returns the key under which a job keeps its own tokenizer.
pub fn tokenizer(job: &Name) -> String {
    format!("jobs/{job}/tokenizer/tokenizer.json")
}

/// Returns the key under which a job keeps the list of the data files that it began with.
pub fn data_files(job: &Name) -> String {
    format!("jobs/{job}/inputs/files.json")
}

/// Returns the folder of a job's checkpoints.
pub fn checkpoints(job: &Name) -> String {
    format!("jobs/{job}/checkpoints")
}

/// Returns the folder of one checkpoint. The folder names sort in step order.
pub fn checkpoint(job: &Name, step: Step, generation: Generation) -> String {
    format!("jobs/{job}/checkpoints/{:012}-{generation}", step.0)
}

/// Returns the key of a checkpoint's manifest.
pub fn manifest(job: &Name, step: Step, generation: Generation) -> String {
    format!("{}/{MANIFEST}", checkpoint(job, step, generation))
}

/// Returns the key of one rank's checkpoint shard. `writer` is unique to the writing process, so a
/// shard listed in a manifest is never overwritten.
pub fn shard(job: &Name, step: Step, generation: Generation, rank: Rank, writer: &str) -> String {
    format!("{}/rank-{:05}-{writer}.safetensors", checkpoint(job, step, generation), rank.0)
}

/// Returns the folder of the model that a generation produced.
pub fn model(job: &Name, generation: Generation) -> String {
    format!("{}/{generation}", models(job))
}

/// Returns the folder that holds the models of all generations.
pub fn models(job: &Name) -> String {
    format!("jobs/{job}/model")
}

/// Returns the generation that wrote a model object, or `None` for other objects.
pub fn parse_model_generation(job: &Name, key: &str) -> Option<Generation> {
    let (folder, _) = key.rsplit_once('/')?;
    let generation = folder.strip_prefix(&models(job))?.strip_prefix("/g")?;
    let generation = Generation(generation.parse().ok()?);
    (model(job, generation) == folder).then_some(generation)
}

/// Returns the folder of the trees that a command saved, across all generations.
pub fn files_trees(command: &Name) -> String {
    format!("jobs/{command}/files/trees")
}

/// Returns the key of the tree that all hosts of a generation started from.
pub fn base_files_tree(command: &Name, generation: Generation) -> String {
    format!("{}/{generation}/base.json", files_trees(command))
}

/// Returns the key of the tree that a command saved on one host.
pub fn host_files_tree(command: &Name, generation: Generation, worker: &Name) -> String {
    format!("{}/{generation}/hosts/{worker}.json", files_trees(command))
}

/// Returns the key of the tree that records the last published state of a command's saved folder.
pub(crate) fn published_files_tree(command: &Name, folder: &str) -> String {
    match folder {
        api::spec::buckets::SAVED_CHECKPOINTS => format!("jobs/{command}/files/copied.json"),
        _ => format!("jobs/{command}/files/copied-{}.json", folder.replace('/', "-")),
    }
}

/// Returns the key of the object that identifies the only task allowed to publish a command's
/// files.
pub(crate) fn files_publisher(command: &Name) -> String {
    format!("jobs/{command}/files/publisher")
}

/// Returns the folder of a batch transform's results so far.
pub fn transform_results(command: &Name) -> String {
    format!("jobs/{command}/files/answers")
}

/// Returns the folder of the file contents that a command's trees refer to.
pub fn files_content(command: &Name) -> String {
    format!("jobs/{command}/files/content")
}

/// Returns the folder of the file contents written by one host.
pub fn host_files_content(command: &Name, generation: Generation, worker: &Name) -> String {
    format!("{}/{generation}/{worker}", files_content(command))
}

/// Extracts the generation from a key under [`files_trees`] or [`files_content`].
pub fn parse_files_generation(command: &Name, key: &str) -> Option<Generation> {
    let rest = key.strip_prefix(&format!("jobs/{command}/files/"))?;
    let generation = rest.split('/').nth(1)?.strip_prefix('g')?;
    Some(Generation(generation.parse().ok()?))
}

/// Returns the folder of an imported model. `digest` is a hash of its files.
pub fn imported_model(digest: &str) -> String {
    format!("imported/{digest}")
}

/// Returns the content-addressed folder of an imported model. `cluster_tag`, a short ID of the
/// cluster, replaces the first digits of `hash`. Clusters that share a store therefore use
/// different folders, and cannot delete each other's models.
pub fn imported_content(project_prefix: &str, cluster_tag: &str, hash: &str) -> String {
    let rest = hash.get(cluster_tag.len()..).unwrap_or_default();
    imported_model(&format!("{project_prefix}{cluster_tag}{rest}"))
}

/// Returns the key, within a [`model`] folder, of the tree of files that one host added to the
/// model.
pub fn model_files(model: &str, worker: &Name) -> String {
    format!("{model}/files-{worker}.json")
}

/// Returns whether `key` is a `model_files` key.
pub(crate) fn is_model_files(key: &str) -> bool {
    key.rsplit('/').next().is_some_and(|name| name.starts_with("files-"))
}

/// The folder of the source code uploaded for commands. See `trees/source.rs`.
pub const SOURCES_FOLDER: &str = "source";

/// Returns the folder of the source code uploaded in `week`, counted from the Unix epoch.
pub fn source(week: u64) -> String {
    format!("{SOURCES_FOLDER}/{week}")
}

/// Returns the folder of that week's source file contents. `prefix` is a project's prefix, or
/// empty.
pub fn source_content(week: u64, prefix: &str) -> String {
    match prefix {
        "" => format!("{}/content", source(week)),
        _ => format!("{}/{prefix}/content", source(week)),
    }
}

/// Extracts the week from a key under [`SOURCES_FOLDER`].
pub fn parse_source_week(key: &str) -> Option<u64> {
    key.strip_prefix(SOURCES_FOLDER)?.strip_prefix('/')?.split_once('/')?.0.parse().ok()
}

/// Returns all of a workload's folders except its model folder.
pub fn non_model_folders(workload: &Name) -> [String; 8] {
    ["checkpoints", "files", "logs", "metrics", "flight", "artifacts", "tokenizer", "inputs"]
        .map(|folder| format!("jobs/{workload}/{folder}"))
}

/// Returns the folder of a workload's metric segments.
pub fn metrics(workload: &Name) -> String {
    format!("jobs/{workload}/metrics")
}

/// Returns the folder of one task's metric segments.
pub fn task_metrics(workload: &Name, generation: Generation, rank: Rank) -> String {
    format!("{}/{generation}/{rank}", metrics(workload))
}

/// Returns the folder of the metric segments that user code logged for a run.
pub fn logged_metrics(run: &Name) -> String {
    format!("{}/logged", metrics(run))
}

/// Returns the folder of a cluster's journal, where logged metric points are written first.
pub fn journal(name: &str) -> String {
    format!("journal/{name}")
}

/// Returns the folder of a cluster's asynchronous endpoint queues. `name` is the name of the
/// cluster's journal.
pub fn queues(name: &str) -> String {
    format!("queues/{name}")
}

/// Returns the folder of a rank's log segments.
pub fn logs(job: &Name, generation: Generation, rank: Rank) -> String {
    format!("jobs/{job}/logs/{generation}/{rank}")
}

/// Returns the folder of the files logged for a run.
pub fn artifacts(run: &Name) -> String {
    format!("jobs/{run}/artifacts")
}

/// Returns the folder of a model logged with MLflow.
pub fn logged_model(id: &Name) -> String {
    format!("logged-models/{id}/artifacts")
}

/// Returns the folder of a cluster's container images, which has one subfolder per project.
/// `cluster_marker` identifies the cluster in the store.
pub fn images(cluster_marker: &str) -> String {
    format!("images/{cluster_marker}")
}

/// Returns the folder of a cluster's [prepared data](crate::prepared).
pub fn prepared_data(cluster_marker: &str) -> String {
    format!("prepared/{cluster_marker}")
}

/// Returns the folder of a project's prepared data. The creation time keeps them from a later
/// project with the same name.
pub fn project_prepared_data(cluster_marker: &str, project: &str, created_ms: u64) -> String {
    format!("{}/{project}.{created_ms}", prepared_data(cluster_marker))
}

/// Returns the folder of a job's flight logs, which record each rank's latest collective
/// operations.
pub fn flight_logs(job: &Name) -> String {
    format!("jobs/{job}/flight")
}

/// Returns the key of a rank's flight recorder log.
pub fn flight_log(job: &Name, generation: Generation, rank: Rank) -> String {
    format!("{}/{generation}/{rank}.json", flight_logs(job))
}

/// Parses a [`flight_log`] key. Returns `None` for other keys.
pub fn parse_flight_log(job: &Name, key: &str) -> Option<(Generation, Rank)> {
    let (generation, rank) = parse_flight_folder_key(job, key, ".json")?;
    (flight_log(job, generation, rank) == key).then_some((generation, rank))
}

/// Returns the key of a rank's stack traces, which are stored next to its flight log.
pub fn stacks(job: &Name, generation: Generation, rank: Rank) -> String {
    format!("{}/{generation}/{rank}.stacks.json", flight_logs(job))
}

/// Parses a [`stacks`] key. Returns `None` for other keys.
pub fn parse_stacks(job: &Name, key: &str) -> Option<(Generation, Rank)> {
    let (generation, rank) = parse_flight_folder_key(job, key, ".stacks.json")?;
    (stacks(job, generation, rank) == key).then_some((generation, rank))
}

fn parse_flight_folder_key(job: &Name, key: &str, suffix: &str) -> Option<(Generation, Rank)> {
    let (generation, rank) =
        key.strip_prefix(&flight_logs(job))?.strip_prefix("/g")?.split_once('/')?;
    let rank = rank.strip_prefix('r')?.strip_suffix(suffix)?;
    Some((Generation(generation.parse().ok()?), Rank(rank.parse().ok()?)))
}

/// Parses a [`manifest`] key. Returns `None` for other keys.
pub fn parse_manifest(key: &str) -> Option<(Name, Step, Generation)> {
    let mut parts = key.strip_prefix("jobs/")?.split('/');
    let job: Name = parts.next()?.parse().ok()?;
    let folder = parts.nth(1)?;
    let (step, generation) = folder.split_once("-g")?;
    let step = Step(step.parse().ok()?);
    let generation = Generation(generation.parse().ok()?);

    // Accept only the canonical key, not variants such as different zero padding.
    (manifest(&job, step, generation) == key).then_some((job, step, generation))
}

/// Returns the step, generation and file name of an object in one of `job`'s checkpoints, or `None`
/// for other objects.
pub fn parse_checkpoint_object<'a>(
    job: &Name,
    key: &'a str,
) -> Option<(Step, Generation, &'a str)> {
    let (folder, file) = key.rsplit_once('/')?;
    let (owner, step, generation) = parse_manifest(&format!("{folder}/{MANIFEST}"))?;
    (owner == *job && !file.is_empty()).then_some((step, generation, file))
}

/// Returns the folder that contains a manifest, or `None` if the key is not a manifest key.
pub fn manifest_folder(manifest_key: &str) -> Option<&str> {
    parse_manifest(manifest_key)?;
    manifest_key.strip_suffix(MANIFEST)?.strip_suffix('/')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_flight_logs_and_stacks_are_parsed() {
        let job: Name = "digits".parse().expect("a name");
        let key = flight_log(&job, Generation(7), Rank(12));
        assert_eq!(key, "jobs/digits/flight/g7/r12.json");
        assert_eq!(parse_flight_log(&job, &key), Some((Generation(7), Rank(12))));
        for invalid_key in ["jobs/digits/flight/g7/r012.json", "jobs/digit/flight/g7/r1.json", "x"]
        {
            assert_eq!(parse_flight_log(&job, invalid_key), None, "{invalid_key:?} was accepted");
        }

        let stacks_key = stacks(&job, Generation(7), Rank(12));
        assert_eq!(parse_stacks(&job, &stacks_key), Some((Generation(7), Rank(12))));
        assert_eq!((parse_flight_log(&job, &stacks_key), parse_stacks(&job, &key)), (None, None));
    }

    #[test]
    fn only_checkpoint_objects_of_the_same_job_are_parsed() {
        let job: Name = "digits".parse().expect("a name");
        let key = shard(&job, Step(7), Generation(2), Rank(1), "ab");
        let name = "rank-00001-ab.safetensors";
        assert_eq!(parse_checkpoint_object(&job, &key), Some((Step(7), Generation(2), name)));

        for invalid_key in ["jobs/digits/checkpoints/7-g2/x", "jobs/digits/model/g2/x", "", "x"] {
            assert_eq!(
                parse_checkpoint_object(&job, invalid_key),
                None,
                "{invalid_key:?} was accepted"
            );
        }
        assert_eq!(parse_checkpoint_object(&"other".parse().expect("a name"), &key), None);
    }

    #[test]
    fn only_keys_of_manifests_are_parsed() {
        let job: Name = "digits".parse().expect("a name");
        let key = manifest(&job, Step(120), Generation(7));
        assert_eq!(key, "jobs/digits/checkpoints/000000000120-g7/manifest.json");
        assert_eq!(parse_manifest(&key), Some((job, Step(120), Generation(7))));
        assert_eq!(manifest_folder(&key), Some("jobs/digits/checkpoints/000000000120-g7"));

        for invalid_key in [
            "jobs/digits/checkpoints/120-g7/manifest.json",
            "jobs/digits/checkpoints/000000000120-g07/manifest.json",
            "jobs/digits/checkpoints/000000000120-g7/manifest.json/",
            "jobs/digits/checkpoints/000000000120-g7/rank-00000-ab.safetensors",
            "jobs/digits/models/000000000120-g7/manifest.json",
            "jobs/../checkpoints/000000000120-g7/manifest.json",
            "",
        ] {
            assert_eq!(parse_manifest(invalid_key), None, "{invalid_key:?} was accepted");
        }
    }
}
