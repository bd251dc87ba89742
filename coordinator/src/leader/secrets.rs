//! The secrets with which a job's ranks (its *gang*) authenticate each other.
//!
//! Each *generation* (one start of a job's ranks) has its own secret, which exists only in the
//! leader's memory, never in a record or a log. A new leader does not know the existing secrets, so
//! it begins a new generation if it has to start ranks.

use std::collections::BTreeMap;

use api::random::{RandomError, SECRET_BYTES, random_hex};
use api::{Generation, Name, Secret};

/// One secret for each job and generation, created at its first use.
#[derive(Default)]
pub(crate) struct GangSecrets {
    by_generation: BTreeMap<(Name, Generation), Secret>,
}

impl GangSecrets {
    /// Returns the secret for a job's generation.
    pub(crate) fn get_or_create(
        &mut self,
        job: &Name,
        generation: Generation,
    ) -> Result<Secret, RandomError> {
        let key = (job.clone(), generation);
        if let Some(secret) = self.by_generation.get(&key) {
            return Ok(secret.clone());
        }

        let secret = Secret::new(random_hex::<SECRET_BYTES>()?);
        self.by_generation.insert(key, secret.clone());
        Ok(secret)
    }

    /// Removes the secrets of this generation and of all older ones of the same job.
    pub(crate) fn remove_up_to(&mut self, job: &Name, generation: Generation) {
        self.by_generation.retain(|(owner, secret_generation), _| {
            owner != job || *secret_generation > generation
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_is_stable_until_removed() {
        let mut secrets = GangSecrets::default();
        let job: Name = "a".parse().expect("a name");

        let first = secrets.get_or_create(&job, Generation(1)).expect("random");
        assert!(first == secrets.get_or_create(&job, Generation(1)).expect("random"));

        let second = secrets.get_or_create(&job, Generation(2)).expect("random");
        assert!(first != second);

        secrets.remove_up_to(&job, Generation(1));
        assert!(second == secrets.get_or_create(&job, Generation(2)).expect("random"));
        assert!(first != secrets.get_or_create(&job, Generation(1)).expect("random"));
    }
}
