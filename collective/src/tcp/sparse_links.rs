//! Tracks a rank's attempts to add links to a sparse group.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use api_job::Rank;

use crate::call::NumberedCall;
use crate::error::{CollectiveError, CollectiveResult};
use crate::tcp::connect::on_demand::OnDemandConnector;

/// An unreachable peer may have stopped because another rank failed. The neighbours get this long
/// to report that first cause.
const FIRST_CAUSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The connector of a sparse group, and the peers that it could not reach.
#[derive(Debug)]
pub(crate) struct SparseLinks {
    pub connector: OnDemandConnector,
    pub addresses: Vec<SocketAddr>,
    connect_timeout: Duration,
    /// For each rank, since when it has been unreachable, and why.
    pub unreachable: Vec<Option<(Instant, String)>>,
}

impl SparseLinks {
    pub(crate) fn new(
        connector: OnDemandConnector,
        addresses: &[SocketAddr],
        connect_timeout: Duration,
    ) -> Self {
        let unreachable = vec![None; addresses.len()];
        Self { connector, addresses: addresses.to_vec(), connect_timeout, unreachable }
    }

    /// Fails if there is no point in waiting any longer for `peer` to connect.
    pub(crate) fn check_deadlines(
        &self,
        call: NumberedCall,
        peer: usize,
        waited: Duration,
    ) -> CollectiveResult<()> {
        let cause = match &self.unreachable[peer] {
            Some((since, cause)) if since.elapsed() >= FIRST_CAUSE_TIMEOUT => {
                format!("it has exited or left the group ({cause})")
            }
            _ if waited >= self.connect_timeout => {
                format!("it did not connect within {:?}", self.connect_timeout)
            }
            _ => return Ok(()),
        };

        let address = self.addresses[peer];
        Err(CollectiveError::PeerLost { rank: Rank(peer as u32), address, during: call, cause })
    }
}
