//! The sampler without a cluster, for `benches/tuning.py`. It reads a search as one line of JSON. Then it prints a
//! point, reads its loss, and so on.

use std::error::Error;

use api_job::space::{Outcome, Proposal, Search, Trial};

fn main() -> Result<(), Box<dyn Error>> {
    let mut lines = std::io::stdin().lines();
    let mut search: Search = serde_json::from_str(&lines.next().ok_or("expected a search")??)?;
    while let Some(Proposal { space, values }) = sampler::propose(&search, 1).pop() {
        println!("{}", serde_json::to_string(&values)?);
        let Some(loss) = lines.next() else { break };
        let outcome = Outcome::Loss(loss?.parse()?);
        search.trials.push(Trial { space, values, outcome, is_transferred: false });
    }
    Ok(())
}
