//! The digest of the settings that must match before a checkpoint can be loaded.

use algorithms::BaseModel;
use api::JobSpec;
use api::schema::HyperparameterValue;

use crate::error::TrainError;

/// An upper bound on how often a spec is parsed between the job record and a rank.
const MAX_JSON_ROUND_TRIPS: usize = 8;

/// Hashes the settings that affect the training state. Excludes the job's name, ranks, policies and
/// stop conditions.
pub(crate) fn digest(spec: &JobSpec, base: Option<&BaseModel>) -> Result<String, TrainError> {
    let parts = (&spec.algorithm, spec.seed, &spec.hyperparameters, &spec.batch);
    let mut bytes = serde_json::to_vec(&parts).map_err(|e| TrainError::Job(e.to_string()))?;
    bytes.extend(base.iter().flat_map(|base| base.digest.bytes()));
    Ok(blake3::hash(&bytes).to_hex().to_string())
}

/// Returns the digests that older releases may have computed. Each time they parsed a 16- or
/// 17-digit number from JSON, its last bit could change.
pub(crate) fn legacy_digests(
    spec: &JobSpec,
    base: Option<&BaseModel>,
) -> Result<Vec<String>, TrainError> {
    let mut spec = spec.clone();
    let next_digest = |_| {
        for value in spec.hyperparameters.values_mut() {
            if let HyperparameterValue::Float(number) = value {
                *number = parse_like_legacy(*number).unwrap_or(*number);
            }
        }
        digest(&spec, base)
    };
    (0..MAX_JSON_ROUND_TRIPS).map(next_digest).collect()
}

/// Emulates serde_json without `float_roundtrip`, which rounds the digits and then rounds again
/// when scaling them.
fn parse_like_legacy(number: f64) -> Option<f64> {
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
    fn legacy_digests_accept_only_float_parsing_drift() {
        let job = |rate: &str| {
            let text = "name = 'a'\nalgorithm = 'b'\n[stop]\nmax_steps = 1";
            let rate = format!("hyperparameters.rate={rate}");
            JobSpec::parse(text, "job.toml", Path::new("/"), &[rate]).expect("a job")
        };

        let legacy = legacy_digests(&job("51.248178375505404"), None).expect("digests");
        let is_accepted = |rate| legacy.contains(&digest(&job(rate), None).expect("a digest"));
        assert_eq!(["51.24817837550541", "51.2481783755"].map(is_accepted), [true, false]);
        for number in [0.0, 3e-4, -0.95, 1e-8, 1e20] {
            assert_eq!(parse_like_legacy(number), Some(number));
        }
    }
}
