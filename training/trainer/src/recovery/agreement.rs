//! Checks before the first step that all ranks have the same data and settings. Hosts may hold
//! different files under the same path, and nothing would notice it later.

use api::Rank;
use collective::{CollectiveError, Communicator};

/// Characters of a digest that an error shows.
const SHOWN: usize = 16;
/// Sent by a rank that holds a state.
const HOLDS: &str = "holds";

/// A rank that differs from the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Disagreement {
    /// The first such rank.
    pub rank: Rank,
    /// Others hold a state of the job, which they have computed with their data. So this rank is
    /// wrong, and the job can go on without it.
    pub is_joining: bool,
    /// What differs.
    pub message: String,
}

/// Compares `inputs`, pairs of a name and a digest, with those of the first rank that holds a
/// state, or else of rank 0. The names are the same everywhere. The same result on every rank.
pub fn agree(
    communicator: &mut dyn Communicator,
    inputs: &[(&str, &str)],
    holds_state: bool,
) -> Result<Result<(), Disagreement>, CollectiveError> {
    let mut mine = vec![if holds_state { HOLDS } else { "" }];
    mine.extend(inputs.iter().map(|(_, digest)| *digest));
    let all = communicator.gather_bytes(mine.join("\n").as_bytes())?;
    let all: Vec<Vec<String>> = all
        .iter()
        .map(|bytes| String::from_utf8_lossy(bytes).split('\n').map(str::to_owned).collect())
        .collect();
    let holder = all.iter().position(|theirs| theirs.first().is_some_and(|word| word == HOLDS));
    let reference = holder.unwrap_or(0);
    let first = all.get(reference).cloned().unwrap_or_default();
    for (rank, theirs) in all.iter().enumerate() {
        for (index, (what, _)) in (1..).zip(inputs) {
            let (expected, found) = (first.get(index), theirs.get(index));
            if expected != found {
                let message = format!(
                    "rank {rank} has other {what} than rank {reference} ({}…, rank {reference} has \
                     {}…): every host must hold the same files under the channels' paths",
                    shown(found),
                    shown(expected)
                );
                let rank = Rank(u32::try_from(rank).unwrap_or(u32::MAX));
                return Ok(Err(Disagreement { rank, is_joining: holder.is_some(), message }));
            }
        }
    }
    Ok(Ok(()))
}

fn shown(digest: Option<&String>) -> String {
    digest.map(|text| text.chars().take(SHOWN).collect()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::run_ranks;

    /// Rank `r` brings `digests[r]`, and a state if it is `holder`.
    fn outcomes(digests: &[[&str; 2]], holder: Option<u32>) -> Vec<Result<(), Disagreement>> {
        run_ranks(digests.len() as u32, |rank, mut group| {
            let [data, settings] = digests[rank.0 as usize];
            let inputs = [("training data", data), ("settings", settings)];
            agree(&mut group, &inputs, holder == Some(rank.0)).expect("compared")
        })
    }

    #[test]
    fn a_rank_with_other_data_is_named_on_every_rank() {
        let same = outcomes(&[["d", "s"], ["d", "s"], ["d", "s"]], None);
        assert!(same.iter().all(Result::is_ok));
        let refused = outcomes(&[["d", "s"], ["d", "s"], ["e", "s"]], None);
        for outcome in &refused {
            let Disagreement { rank, is_joining, message } = outcome.as_ref().expect_err("other");
            assert_eq!((*rank, *is_joining), (Rank(2), false));
            let text = "rank 2 has other training data than rank 0";
            assert!(message.starts_with(text), "{message}");
        }
        let refused = outcomes(&[["d", "s"], ["d", "t"]], None);
        assert!(refused[0].as_ref().expect_err("other").message.contains("other settings"));
    }

    #[test]
    fn a_rank_with_a_state_is_right_even_against_rank_0() {
        let found = outcomes(&[["e", "s"], ["d", "s"], ["d", "s"]], Some(1));
        for outcome in &found {
            let Disagreement { rank, is_joining, .. } = outcome.as_ref().expect_err("other");
            assert_eq!((*rank, *is_joining), (Rank(0), true));
        }
    }
}
