//! The pipeline of a training. Its steps and parameters are those that `cluster train` writes, but each run drafts its own flow.

use api::Name;
use api::records::WorkerView;
use coordinator_core::kinds::child::Child;
use coordinator_core::kinds::model::{self, ModelSpec};
use coordinator_core::kinds::pipeline::{
    Branch, Cache, Condition, Definition, Operator, Parameter, PipelineSpec, Step, StepAction,
    Type, address, get, join, runs_folder,
};
use python::automl::{NOT_DEPLOYED, SECONDS_DEFAULT, Training, spread};
use requests::monitor::{Create, MIN_ROWS};
use serde_json::{Value, json};

use crate::page::{Problem, Result};

/// Stands for a value that only a run knows.
const LATER: &str = "s3://known-later/value";

/// `files`: how the addresses of the project's files begin.
pub(super) fn of(
    name: &Name,
    training: &Training,
    files: &str,
    workers: &[WorkerView],
    deploys: bool,
) -> Result<PipelineSpec> {
    let data = address("/", vec![get("Parameters.data")]);
    let mut command = training.command(name.clone()).map_err(Problem::invalid)?;
    spread(&mut command, workers);
    let job = Child::Workload(command.into());
    let (kind, mut child) = (job.kind().to_owned(), json!(job));
    child["channels"]["train"] = data.clone();
    child["hyperparameters"]["source"] = data.clone();
    child["hyperparameters"]["time"] = join(vec![get("Parameters.seconds")]);
    let train = Step::new("train".into(), StepAction::Start { kind, child, is_unowned: false });

    let version = ModelSpec { from: Some(LATER.into()), ..ModelSpec::default() };
    let register = model::Edit { is_automatic: true, ..model::Edit::default() };
    let register = Child::Record(register.register(name.clone(), version));
    let mut steps = vec![
        Step { cache: Some(Cache { expire_ms: None, code: None }), ..train },
        lasting("register", &register, &join(vec![get("Steps.train.model")])),
    ];
    if deploys {
        let capture = requests::monitor::capture(100, files);
        let deploy = crate::actions::deployment(LATER.to_owned(), None, Some(capture));
        let deploy = Child::Record(deploy.of(name.clone()));
        let deploy = lasting("deploy", &deploy, &join(vec![get("Steps.register.model")]));
        let (gain, least) = (get("Steps.train.metrics.gain"), get("Parameters.min_gain"));
        let good =
            StepAction::Condition(vec![Condition::Compare(gain, Operator::GreaterOrEqual, least)]);
        let refuse = Step::new("refuse".into(), StepAction::Fail(message(NOT_DEPLOYED)));
        let side = |outcome| Some(Branch { step: "good".into(), outcome });
        steps.extend([
            Step { after: vec!["register".into()], ..Step::new("good".into(), good) },
            Step { branch: side(false), ..refuse },
            Step { branch: side(true), ..deploy },
        ]);
    }
    // A monitor cannot watch a forecast.
    if deploys && training.horizon.is_none() {
        let (endpoint, baseline) = (name.to_string(), LATER.to_owned());
        let options = Create { endpoint, baseline, min_rows: MIN_ROWS, ..Create::default() };
        let monitor = Child::Record(requests::monitor::apply(&options, files, None)?);
        steps.push(Step { after: vec!["deploy".into()], ..lasting("monitor", &monitor, &data) });
    }
    let parameter = |name: &str, of, default| Parameter {
        name: name.into(),
        of,
        default: Some(default),
        choices: Vec::new(),
    };
    let mut parameters = vec![
        parameter("data", Type::String, json!(training.data)),
        parameter("seconds", Type::Integer, json!(training.seconds.unwrap_or(SECONDS_DEFAULT))),
    ];
    parameters
        .extend(deploys.then(|| parameter("min_gain", Type::Float, json!(training.min_gain()))));
    let outputs = Some(format!("{files}{}", runs_folder(name)));
    let definition = Definition { parameters, steps, outputs, ..Definition::default() };
    Ok(PipelineSpec { definition, ..PipelineSpec::default() })
}

/// The expression for a text of ours with `{steps.…}` and `{parameters.…}`.
fn message(text: &str) -> Value {
    let part = |(at, part): (usize, &str)| match at % 2 {
        0 => json!(part),
        _ => get(&(part[..1].to_uppercase() + &part[1..])),
    };
    join(text.split(['{', '}']).enumerate().map(part).collect())
}

/// A step whose record outlives the run. `later` takes the place of [`LATER`].
fn lasting(name: &str, record: &Child, later: &Value) -> Step {
    fn fill(value: &mut Value, later: &Value) {
        match value {
            Value::String(text) if text == LATER => *value = later.clone(),
            Value::Array(all) => all.iter_mut().for_each(|it| fill(it, later)),
            Value::Object(all) => all.values_mut().for_each(|it| fill(it, later)),
            _ => {}
        }
    }
    let (kind, mut child) = (record.kind().to_owned(), json!(record));
    fill(&mut child, later);
    Step::new(name.into(), StepAction::Start { kind, child, is_unowned: true })
}
