//! Trains and loads models in-process, the same way as a training job and a serving replica.

#![allow(clippy::unwrap_used, reason = "a test panics where it fails")]

mod blazingtext;
mod deepar;
mod factorization;
mod forest;
mod kmeans;
mod knn;
mod linear;
mod pca;
mod streaming;

use std::path::Path;

use api_job::JobSpec;
use learners::{
    BUILTIN_ALGORITHMS, InferenceRequest, JobContext, LaneExecutor, LearnError, LearningAlgorithm,
    Model, SavedModel, TrainedModel,
};

fn find_algorithm(name: &str) -> &'static dyn LearningAlgorithm {
    *BUILTIN_ALGORITHMS
        .iter()
        .find(|learning_algorithm| learning_algorithm.schema().name == name)
        .expect("an algorithm")
}

/// Trains on `channels`, each a file name such as `train.csv` with its content. `hyperparameters`
/// are lines of TOML.
///
/// Runs twice with different thread counts, and asserts that the results are bit-identical.
fn train(
    algorithm: &str,
    hyperparameters: &str,
    channels: &[(&str, &[u8])],
) -> Result<TrainedModel, String> {
    let learning_algorithm = find_algorithm(algorithm);
    let dir = tempfile::tempdir().expect("a folder");
    let schema = learning_algorithm.schema();

    let mut job_toml = format!("name = 'a'\nalgorithm = '{}'\n[channels]\n", schema.name);
    for (file, content) in channels {
        std::fs::write(dir.path().join(file), content).expect("written");
        job_toml +=
            &format!("{} = {{ uri = '{file}' }}\n", file.split('.').next().expect("a name"));
    }
    job_toml += &format!("[hyperparameters]\n{hyperparameters}");
    let mut spec = JobSpec::parse(&job_toml, "job.toml", dir.path(), &[]).expect("a job");
    spec.resolve(&schema).map_err(|error| error.to_string())?;

    let [single_threaded, multi_threaded] = [1, 3].map(|threads| {
        let pool = rayon::ThreadPoolBuilder::new().num_threads(threads).build().expect("threads");
        pool.install(|| run_training(learning_algorithm, &spec).map_err(|error| error.to_string()))
    });
    let single_threaded = single_threaded?;
    let multi_threaded = multi_threaded?;

    assert!(single_threaded.tensors == multi_threaded.tensors, "the model depends on the threads");
    assert_eq!(
        (&single_threaded.parameters, &single_threaded.metrics),
        (&multi_threaded.parameters, &multi_threaded.metrics)
    );
    for name in single_threaded.metrics.keys() {
        assert!(schema.metrics.iter().any(|metric| metric.name == *name), "{name} is not listed");
    }
    Ok(single_threaded)
}

fn run_training(
    learning_algorithm: &dyn LearningAlgorithm,
    spec: &JobSpec,
) -> Result<TrainedModel, LearnError> {
    let path = |uri: &str| Path::new(uri.trim_start_matches("file://")).to_owned();
    let paths = spec.channel_uris().into_iter().map(|(name, uri)| (name, path(&uri))).collect();
    let channels = data::LocalChannels { paths, ..Default::default() };
    let learner = learning_algorithm.open(&JobContext::new(spec, &channels))?;
    let mut state = vec![0.0; learner.layout().element_count()];
    let mut lanes = LaneExecutor::single_rank(spec.batch.lanes.get());

    learner.initialize_state(&mut state)?;
    for step in 0..learner.total_steps() {
        (learner.step(&state, step, &mut lanes)?.apply)(&mut state);
        if learner.is_done(&state) {
            break;
        }
    }

    learner.finish(&state, &mut lanes)
}

/// Serializes the trained model and loads it back.
fn load(algorithm: &str, trained: &TrainedModel) -> Box<dyn Model> {
    try_load(algorithm, trained).expect("a model")
}

fn try_load(algorithm: &str, trained: &TrainedModel) -> Result<Box<dyn Model>, LearnError> {
    let weights = trained.to_safetensors();
    find_algorithm(algorithm).load(&SavedModel::new(&trained.parameters, &weights).expect("read"))
}

/// Returns the model's JSON response, or its error message.
fn predict(
    model: &mut dyn Model,
    content_type: &str,
    body: &str,
) -> Result<serde_json::Value, String> {
    let request = InferenceRequest::new(content_type, "application/json", body.as_bytes());
    let response = model.handle_request(&request).map_err(|error| error.to_string())?;
    Ok(serde_json::from_slice(&response.body).expect("JSON"))
}

/// Formats rows of `width` values as CSV.
fn to_csv(rows: &[f32], width: usize) -> String {
    let line = |row: &[f32]| row.iter().map(f32::to_string).collect::<Vec<_>>().join(",") + "\n";
    rows.chunks(width).map(line).collect()
}
