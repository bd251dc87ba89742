//! The digest of the settings that must match before a checkpoint can be loaded.

use algorithms::BaseModel;
use api::JobSpec;
use api::schema::Value;

use crate::error::TrainError;

/// More than the times that a specification is read on its way from the record to a rank.
const READS_MAX: usize = 8;

/// It covers neither the name, the ranks and the policies, nor when the job ends.
pub(crate) fn digest(spec: &JobSpec, base: Option<&BaseModel>) -> Result<String, TrainError> {
    let parts = (&spec.algorithm, spec.seed, &spec.hyperparameters, &spec.batch);
    let mut bytes = serde_json::to_vec(&parts).map_err(|e| TrainError::Job(e.to_string()))?;
    bytes.extend(base.iter().flat_map(|base| base.digest.bytes()));
    Ok(blake3::hash(&bytes).to_hex().to_string())
}

/// Those that earlier releases may have computed. Each time that they read a number with 16 or 17 digits from JSON, its
/// last bit could change.
pub(crate) fn former_digests(
    spec: &JobSpec,
    base: Option<&BaseModel>,
) -> Result<Vec<String>, TrainError> {
    let mut spec = spec.clone();
    let read = |_| {
        for value in spec.hyperparameters.values_mut() {
            if let Value::Float(number) = value {
                *number = misread(*number).unwrap_or(*number);
            }
        }
        digest(&spec, base)
    };
    (0..READS_MAX).map(read).collect()
}

/// What serde_json reads without its feature `float_roundtrip`: it rounds the digits, and then their product.
fn misread(number: f64) -> Option<f64> {
    let text = serde_json::to_string(&number).ok()?;
    let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let digits: f64 = format!("{whole}{fraction}").parse().ok()?;
    let exponent = exponent.parse::<i64>().ok()? - fraction.len() as i64;
    let power: f64 = format!("1e{}", exponent.abs()).parse().ok()?;
    Some(if exponent < 0 { digits / power } else { digits * power })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn a_misread_number_fits_and_another_one_does_not() {
        let job = |rate: &str| {
            let text = "name = 'a'\nalgorithm = 'b'\n[stop]\nmax_steps = 1";
            let rate = format!("hyperparameters.rate={rate}");
            JobSpec::parse(text, "job.toml", Path::new("/"), &[rate]).expect("a job")
        };
        let former = former_digests(&job("51.248178375505404"), None).expect("digests");
        let fits = |rate| former.contains(&digest(&job(rate), None).expect("a digest"));
        assert_eq!(["51.24817837550541", "51.2481783755"].map(fits), [true, false]);
        for number in [0.0, 3e-4, -0.95, 1e-8, 1e20] {
            assert_eq!(misread(number), Some(number));
        }
    }
}
