//! The secrets with which a job's ranks (its *gang*) authenticate each other.
//!
//! The secrets exist only in the leader's memory, never in a record or a log. A new leader does not
//! know them, so it begins a new generation if it has to start ranks.

use std::collections::BTreeMap;

use api::random::{RandomError, SECRET_BYTES, random_hex};
use api::{Generation, Name, Secret};

/// One secret for each job and generation, created at its first use.
#[derive(Default)]
pub(crate) struct GangSecrets {
    drawn: BTreeMap<(Name, Generation), Secret>,
}

impl GangSecrets {
    /// Returns the secret for a job's generation.
    pub(crate) fn of(&mut self, job: &Name, generation: Generation) -> Result<Secret, RandomError> {
        let key = (job.clone(), generation);
        if let Some(secret) = self.drawn.get(&key) {
            return Ok(secret.clone());
        }

        let secret = Secret::new(random_hex::<SECRET_BYTES>()?);
        self.drawn.insert(key, secret.clone());
        Ok(secret)
    }

    /// Removes the secrets of this generation and of all older ones of the same job.
    pub(crate) fn forget(&mut self, job: &Name, generation: Generation) {
        self.drawn.retain(|(owner, drawn), _| owner != job || *drawn > generation);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_generation_keeps_its_secret_until_it_is_forgotten() {
        let mut secrets = GangSecrets::default();
        let job: Name = "a".parse().expect("a name");

        let first = secrets.of(&job, Generation(1)).expect("random");
        assert!(first == secrets.of(&job, Generation(1)).expect("random"));

        let second = secrets.of(&job, Generation(2)).expect("random");
        assert!(first != second);

        secrets.forget(&job, Generation(1));
        assert!(second == secrets.of(&job, Generation(2)).expect("random"));
        assert!(first != secrets.of(&job, Generation(1)).expect("random"));
    }
}
