//! The paths among a job's hyperparameters.

use std::path::Path;

use super::{JobError, JobSpec};
use crate::schema::HyperparameterValue;

const TOKENIZER: &str = "tokenizer";

impl JobSpec {
    /// Returns the path of the job's own `tokenizer.json`, if it has one.
    pub fn tokenizer_path(&self) -> Option<&Path> {
        match self.hyperparameters.get(TOKENIZER) {
            Some(HyperparameterValue::Text(path))
                if self.algorithm == "transformer" && !path.is_empty() =>
            {
                Some(Path::new(path))
            }
            _ => None,
        }
    }

    /// Makes the tokenizer's path absolute. A relative one starts at `folder`.
    pub(super) fn resolve_tokenizer_path(&mut self, folder: &Path) -> Result<(), JobError> {
        let Some(path) = self.tokenizer_path().filter(|path| path.is_relative()) else {
            return Ok(());
        };

        let absolute = std::path::absolute(folder.join(path)).map_err(|error| {
            let path = path.display();
            JobError::InvalidValue(format!("hyperparameters.tokenizer: `{path}`: {error}"))
        })?;
        let value = HyperparameterValue::Text(absolute.display().to_string());
        self.hyperparameters.insert(TOKENIZER.into(), value);
        Ok(())
    }

    /// Takes over how `old_job` names the same tokenizer, because its checkpoints depend on that.
    /// Earlier releases kept a relative path as it was written, and had no `end_token`.
    pub(super) fn restore_tokenizer_settings(&mut self, old_job: &Self) {
        let Some((path, old_path)) = self.tokenizer_path().zip(old_job.tokenizer_path()) else {
            return;
        };
        if path.ends_with(old_path.strip_prefix(".").unwrap_or(old_path)) {
            let value = HyperparameterValue::Text(old_path.display().to_string());
            self.hyperparameters.insert(TOKENIZER.into(), value);
        }
        if !old_job.hyperparameters.contains_key("end_token") {
            self.hyperparameters.remove("end_token");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tokenizer_is_relative_to_the_job_file_unless_a_resumed_job_stored_it_otherwise() {
        let text = "name = 'a'\nalgorithm = 'transformer'\nstop.max_steps = 1\n\
                    hyperparameters = { tokenizer = 'bpe/t.json', end_token = '' }\n";
        let mut job = JobSpec::parse(text, "job.toml", Path::new("/jobs"), &[]).expect("a job");
        assert_eq!(job.tokenizer_path(), Some(Path::new("/jobs/bpe/t.json")));

        let mut old_job = job.clone();
        old_job.hyperparameters =
            [(TOKENIZER.to_owned(), HyperparameterValue::Text("./bpe/t.json".into()))].into();
        job.restore_tokenizer_settings(&old_job);
        assert_eq!(job.hyperparameters, old_job.hyperparameters);
    }
}
