//! Tells a slow coordinator from an absent one.
//!
//! Every request has a short timeout. A client with [`Patience`] keeps waiting after that timeout,
//! for as long as a coordinator shows a sign of life.

use std::error::Error;
use std::time::Duration;

use api::Address;
use api::protocol::connect::BUSY_KEY;
use tonic::Status;

use crate::error::{came_from_coordinator, is_no_majority};

/// Connecting times out sooner than this. So if a request has been open for this long, the
/// coordinator has accepted the connection.
pub(crate) const SLOW_RESPONSE: Duration = Duration::from_secs(4);
/// How often a waiting client reviews its decision and reports progress.
pub(crate) const REVIEW_INTERVAL: Duration = Duration::from_millis(250);
/// The reason for waiting if no coordinator has given one.
const SILENCE_REASON: &str = "no response yet; it may be starting or overloaded";

/// How a client waits for a coordinator that is starting or overloaded.
#[derive(Clone, Copy, Debug)]
pub struct Patience {
    /// The longest wait for one request. It never shortens the request's usual timeout.
    pub limit: Duration,
    /// Called several times a second, once a request has waited for a few seconds.
    pub on_wait: fn(&SlowRequest<'_>),
}

/// A request that is waiting for a slow coordinator.
#[derive(Debug)]
pub struct SlowRequest<'a> {
    /// The coordinators that the client tries.
    pub addresses: &'a [Address],
    /// The time since the first attempt.
    pub waited: Duration,
    /// Why there is no result yet.
    pub reason: &'a str,
}

impl Patience {
    /// Reports a wait, unless it is still short. `failure` is the most informative one so far.
    pub(crate) fn report(&self, addresses: &[Address], waited: Duration, failure: Option<&Status>) {
        if waited >= SLOW_RESPONSE {
            let response = failure.filter(|status| is_busy(status));
            let reason = response.map_or(SILENCE_REASON, Status::message);
            (self.on_wait)(&SlowRequest { addresses, waited, reason });
        }
    }
}

/// What a request's attempts have shown about one coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Liveness {
    /// It has neither refused the connection nor responded.
    Silent,
    /// It responds that it needs more time, for example for an election.
    Busy,
    /// It responds that too few of its peers respond to it in time.
    MissesPeers,
    /// It cannot be reached, or cannot take part in the cluster.
    Absent,
    /// It responds with an error that waiting is unlikely to cure, such as a failing store.
    Failing,
}

impl Liveness {
    /// Classifies a coordinator by its latest failure, and by the age of its open attempt.
    pub(crate) fn classify(failure: Option<&Status>, open_for: Option<Duration>) -> Self {
        let Some(failure) = failure else { return Self::Silent };
        if came_from_coordinator(failure) {
            return match (is_busy(failure), is_no_majority(failure)) {
                (true, false) => Self::Busy,
                (true, true) => Self::MissesPeers,
                // For example, its disk is full.
                (false, true) => Self::Absent,
                (false, false) => Self::Failing,
            };
        }

        let has_reconnected = open_for.is_some_and(|age| age >= SLOW_RESPONSE);
        if has_reconnected || is_keepalive_timeout(failure) { Self::Silent } else { Self::Absent }
    }
}

/// Returns whether a request can still succeed without anybody's help.
pub(crate) fn is_worth_waiting(coordinators: &[Liveness]) -> bool {
    if coordinators.contains(&Liveness::Busy) {
        return true;
    }
    if coordinators.contains(&Liveness::Failing) {
        return false;
    }
    if coordinators.contains(&Liveness::MissesPeers) {
        // The peers are only slow if this client sees that all of them are there.
        return coordinators.len() > 1 && !coordinators.contains(&Liveness::Absent);
    }
    coordinators.contains(&Liveness::Silent)
}

/// Returns whether a coordinator reports that it only needs more time.
pub(crate) fn is_busy(status: &Status) -> bool {
    status.metadata().contains_key(BUSY_KEY)
}

/// Returns whether this client closed an open connection, because a ping got no response.
fn is_keepalive_timeout(status: &Status) -> bool {
    let mut causes = std::iter::successors(status.source(), |&error| error.source());
    causes.any(|error| error.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_timeout))
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use api::protocol::connect::NO_MAJORITY_KEY;
    use tonic::metadata::MetadataValue;

    use super::Liveness::{Absent, Busy, Failing, MissesPeers, Silent};
    use super::*;

    fn response_with(keys: &[&'static str]) -> Status {
        let mut status = Status::unavailable("not now");
        for key in keys {
            status.metadata_mut().insert(*key, MetadataValue::from_static("1"));
        }
        status
    }

    #[test]
    fn a_coordinator_is_classified_by_its_last_failure_and_its_open_attempt() {
        let refusal =
            || Status::from_error(std::io::Error::from(ErrorKind::ConnectionRefused).into());
        for (failure, open_for, expected) in [
            (None, None, Silent),
            (Some(refusal()), None, Absent),
            (Some(refusal()), Some(SLOW_RESPONSE / 2), Absent),
            (Some(refusal()), Some(SLOW_RESPONSE), Silent),
            (Some(response_with(&[BUSY_KEY])), None, Busy),
            (Some(response_with(&[BUSY_KEY, NO_MAJORITY_KEY])), None, MissesPeers),
            (Some(response_with(&[NO_MAJORITY_KEY])), None, Absent),
            (Some(response_with(&[])), Some(SLOW_RESPONSE), Failing),
        ] {
            let liveness = Liveness::classify(failure.as_ref(), open_for);
            assert_eq!(liveness, expected, "{failure:?}, {open_for:?}");
        }
    }

    #[test]
    fn a_client_waits_only_if_time_can_help() {
        let cases: [(&[Liveness], bool); 11] = [
            (&[Silent], true),
            (&[Busy], true),
            (&[Absent], false),
            (&[Failing], false),
            (&[Absent, Absent, Silent], true),
            (&[Absent, Busy, Busy], true),
            (&[Failing, Failing, Silent], false),
            (&[MissesPeers, Silent, Silent], true),
            (&[MissesPeers, MissesPeers, MissesPeers], true),
            (&[MissesPeers, Silent, Absent], false),
            // Behind a forwarded port, the client cannot see the peers.
            (&[MissesPeers], false),
        ];
        for (coordinators, expected) in cases {
            assert_eq!(is_worth_waiting(coordinators), expected, "{coordinators:?}");
        }
    }
}
