//! Tests an endpoint's OpenAI-compatible API with popular client libraries.

use std::process::Command;

use crate::common::{cluster_binary, cluster_up, new_scratch_dir, repo_path, run};
use crate::sagemaker::find_python;

#[test]
fn openai_and_langchain_get_scores_tool_calls_and_structured_outputs() {
    let Some(python) = find_python("COHORT_TEST_PYTHON") else { return };
    let folder = &*new_scratch_dir();
    let mut script = Command::new(python);
    let dir = folder.join("c");
    let _cluster = cluster_up(&dir, &[]);

    script.arg("-B").arg(repo_path("tests/clients.py")).arg(cluster_binary().get_program());
    script.arg(&dir).arg(folder.join("model")).env("HF_HUB_DISABLE_TELEMETRY", "1");
    run(&mut script).expect_code(0);
}
