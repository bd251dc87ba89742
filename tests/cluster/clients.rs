//! OpenAI's API at an endpoint, used by the clients that people have.

use std::process::Command;

use crate::common::{cluster, repository, run, scratch, up};
use crate::sagemaker::python;

#[test]
fn openai_and_langchain_get_scores_tools_and_structured_answers() {
    let Some(python) = python("COHORT_TEST_PYTHON") else { return };
    let (folder, mut script) = (&*scratch(), Command::new(python));
    let dir = folder.join("c");
    let _up = up(&dir, &[]);
    script.arg("-B").arg(repository("tests/clients.py")).arg(cluster().get_program());
    script.arg(&dir).arg(folder.join("model")).env("HF_HUB_DISABLE_TELEMETRY", "1");
    run(&mut script).expect_code(0);
}
