//! Checks before the first step that all ranks have the same data and settings. Hosts may hold
//! different files under the same path, and nothing would notice it later.

use api::Rank;
use collective::{CollectiveError, Communicator};

/// How many characters of a digest appear in an error.
const DIGEST_PREFIX_CHARS: usize = 16;
/// Sent by a rank that already holds training state.
const HOLDS_STATE_FLAG: &str = "holds";

/// A rank that differs from the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Disagreement {
    /// The first rank that differs.
    pub rank: Rank,
    /// Whether other ranks hold state trained on their data. If so, this rank is at fault and the
    /// job can continue without it.
    pub others_hold_state: bool,
    /// A description of the difference.
    pub message: String,
}

/// Compares each rank's (name, digest) `inputs` with those of the first rank that holds state, or
/// else rank 0. All ranks must pass the same names, and all get the same result.
pub fn check_agreement(
    communicator: &mut dyn Communicator,
    inputs: &[(&str, &str)],
    holds_state: bool,
) -> Result<Result<(), Disagreement>, CollectiveError> {
    let mut own_fields = vec![if holds_state { HOLDS_STATE_FLAG } else { "" }];
    own_fields.extend(inputs.iter().map(|(_, digest)| *digest));
    let gathered = communicator.gather_bytes(own_fields.join("\n").as_bytes())?;
    let fields_by_rank: Vec<Vec<String>> = gathered
        .iter()
        .map(|bytes| String::from_utf8_lossy(bytes).split('\n').map(str::to_owned).collect())
        .collect();

    let holder = fields_by_rank
        .iter()
        .position(|fields| fields.first().is_some_and(|word| word == HOLDS_STATE_FLAG));
    let reference = holder.unwrap_or(0);
    let reference_fields = fields_by_rank.get(reference).cloned().unwrap_or_default();

    for (rank, fields) in fields_by_rank.iter().enumerate() {
        for (index, (input_name, _)) in (1..).zip(inputs) {
            let expected = reference_fields.get(index);
            let actual = fields.get(index);
            if expected != actual {
                let message = format!(
                    "rank {rank} has other {input_name} than rank {reference} ({}…, rank \
                     {reference} has {}…): every host must have the same files under the \
                     channels' paths",
                    digest_prefix(actual),
                    digest_prefix(expected)
                );
                let rank = Rank(u32::try_from(rank).unwrap_or(u32::MAX));
                return Ok(Err(Disagreement {
                    rank,
                    others_hold_state: holder.is_some(),
                    message,
                }));
            }
        }
    }
    Ok(Ok(()))
}

fn digest_prefix(digest: Option<&String>) -> String {
    digest.map(|text| text.chars().take(DIGEST_PREFIX_CHARS).collect()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::run_ranks;

    /// Runs the check with `digests[r]` on rank `r`. Only `holder` has training state.
    fn run_agreement(digests: &[[&str; 2]], holder: Option<u32>) -> Vec<Result<(), Disagreement>> {
        run_ranks(digests.len() as u32, |rank, mut group| {
            let [data, settings] = digests[rank.0 as usize];
            let inputs = [("training data", data), ("settings", settings)];
            check_agreement(&mut group, &inputs, holder == Some(rank.0)).expect("compared")
        })
    }

    #[test]
    fn every_rank_identifies_the_rank_with_different_data() {
        let matching = run_agreement(&[["d", "s"], ["d", "s"], ["d", "s"]], None);
        assert!(matching.iter().all(Result::is_ok));

        let mismatched = run_agreement(&[["d", "s"], ["d", "s"], ["e", "s"]], None);
        for outcome in &mismatched {
            let Disagreement { rank, others_hold_state, message } =
                outcome.as_ref().expect_err("other");
            assert_eq!((*rank, *others_hold_state), (Rank(2), false));
            let text = "rank 2 has other training data than rank 0";
            assert!(message.starts_with(text), "{message}");
        }

        let mismatched = run_agreement(&[["d", "s"], ["d", "t"]], None);
        assert!(mismatched[0].as_ref().expect_err("other").message.contains("other settings"));
    }

    #[test]
    fn rank_with_state_is_the_reference_instead_of_rank_0() {
        let results = run_agreement(&[["e", "s"], ["d", "s"], ["d", "s"]], Some(1));
        for outcome in &results {
            let Disagreement { rank, others_hold_state, .. } = outcome.as_ref().expect_err("other");
            assert_eq!((*rank, *others_hold_state), (Rank(0), true));
        }
    }
}
