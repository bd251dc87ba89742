//! Trains and loads models in this process, as a job and a replica do.

#![allow(clippy::unwrap_used, reason = "a test panics where it fails")]

mod blazingtext;
mod deepar;
mod factorization;
mod forest;
mod kmeans;
mod knn;
mod linear;
mod pca;

use std::path::Path;

use api_job::JobSpec;
use learners::{Job, Lanes, LearnError, METHODS, Method, Model, Request, Saved, Trained};

fn method(name: &str) -> &'static dyn Method {
    *METHODS.iter().find(|method| method.schema().name == name).expect("an algorithm")
}

/// Trains on `channels`, each a file name such as `train.csv` with its content. `hyperparameters` are lines of TOML.
/// It trains twice, with different numbers of threads, and requires the same bits.
fn train(
    algorithm: &str,
    hyperparameters: &str,
    channels: &[(&str, &[u8])],
) -> Result<Trained, String> {
    let method = method(algorithm);
    let (folder, schema) = (tempfile::tempdir().expect("a folder"), method.schema());
    let mut text = format!("name = 'a'\nalgorithm = '{}'\n[channels]\n", schema.name);
    for (file, content) in channels {
        std::fs::write(folder.path().join(file), content).expect("written");
        text += &format!("{} = {{ uri = '{file}' }}\n", file.split('.').next().expect("a name"));
    }
    text += &format!("[hyperparameters]\n{hyperparameters}");
    let mut spec = JobSpec::parse(&text, "job.toml", folder.path(), &[]).expect("a job");
    spec.resolve(&schema).map_err(|error| error.to_string())?;
    let [one, three] = [1, 3].map(|threads| {
        let pool = rayon::ThreadPoolBuilder::new().num_threads(threads).build().expect("threads");
        pool.install(|| run(method, &spec).map_err(|error| error.to_string()))
    });
    let (one, three) = (one?, three?);
    assert!(one.tensors == three.tensors, "the model depends on the threads");
    assert_eq!((&one.parameters, &one.metrics), (&three.parameters, &three.metrics));
    for name in one.metrics.keys() {
        assert!(schema.metrics.iter().any(|metric| metric.name == *name), "{name} is not listed");
    }
    Ok(one)
}

fn run(method: &dyn Method, spec: &JobSpec) -> Result<Trained, LearnError> {
    let path = |uri: &str| Path::new(uri.trim_start_matches("file://")).to_owned();
    let local = spec.channel_uris().into_iter().map(|(name, uri)| (name, path(&uri))).collect();
    let learner = method.open(&Job::new(spec, &local))?;
    let mut state = vec![0.0; learner.layout().elements()];
    let mut lanes = Lanes::alone(spec.batch.lanes.get());
    learner.begin(&mut state)?;
    for step in 0..learner.steps() {
        (learner.step(&state, step, &mut lanes)?.apply)(&mut state);
        if learner.is_done(&state) {
            break;
        }
    }
    learner.finish(&state, &mut lanes)
}

/// The model, after it was written and read.
fn load(algorithm: &str, trained: &Trained) -> Box<dyn Model> {
    try_load(algorithm, trained).expect("a model")
}

fn try_load(algorithm: &str, trained: &Trained) -> Result<Box<dyn Model>, LearnError> {
    let weights = trained.weights();
    method(algorithm).load(&Saved::new(&trained.parameters, &weights).expect("read"))
}

/// The answer as JSON, or the refusal.
fn ask(model: &mut dyn Model, content_type: &str, body: &str) -> Result<serde_json::Value, String> {
    let request = Request::new(content_type, "application/json", body.as_bytes());
    let answer = model.answer(&request).map_err(|error| error.to_string())?;
    Ok(serde_json::from_slice(&answer.body).expect("JSON"))
}

/// Rows as CSV.
fn csv(rows: &[f32], width: usize) -> String {
    let line = |row: &[f32]| row.iter().map(f32::to_string).collect::<Vec<_>>().join(",") + "\n";
    rows.chunks(width).map(line).collect()
}
