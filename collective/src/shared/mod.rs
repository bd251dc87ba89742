//! The shared-memory transport between the ranks of one host, and its setup.
//!
//! Ranks with the same host name set up the shared memory by exchanging messages over TCP. The
//! lowest rank creates the memory and sends its process ID and file descriptor. The others open
//! that descriptor through `/proc`, which works for processes of the same user in the same PID
//! namespace. If any rank fails, all fall back to TCP.
//!
//! The connections stay open to carry errors and control data, and to detect when a process exits.
//! Ranks poll them while waiting in shared memory.

mod counter;
mod mailbox;
mod pair;
mod reduce;
mod rounds;
mod segment;
mod transfers;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd};

use crate::call::{CallSignature, NumberedCall, Operation};
use crate::error::CollectiveError;
use crate::spin::SpinBudget;
use crate::tcp::handshake::random_nonce;
use crate::tcp::peers::PeerMesh;
use mailbox::MailboxState;
pub(crate) use reduce::{HostReduction, HostSumPlans};
use segment::{NONCE_BYTES, Segment, SegmentLayout};

/// One rank's view of the host's shared memory.
#[derive(Debug)]
pub(crate) struct SharedMemory {
    segment: Segment,
    /// The first group rank on this host. Ranks in this module are relative to it.
    first_rank: usize,
    rank: usize,
    ranks: usize,
    /// The number of rounds so far, which is equal on all ranks between calls. A round moves one
    /// window (a fixed-size shared buffer) of data.
    round: u32,
    spin_budget: SpinBudget,
    mailboxes: MailboxState,
    /// The previous call. Together with the digest of all earlier calls, it reveals past mismatches
    /// between ranks.
    previous_call: NumberedCall,
    history_digest: u64,
}

impl SharedMemory {
    /// Sets up shared memory with the other local ranks, on all hosts at once. If any rank of the
    /// group fails, every rank gets its reason as the inner error.
    pub(crate) fn join(
        peers: &mut PeerMesh,
        host_ranks: Range<u32>,
    ) -> Result<Result<Self, String>, CollectiveError> {
        let first_rank = host_ranks.start as usize;
        let rank_count = host_ranks.len();
        let rank = peers.rank as usize - first_rank;
        let layout = SegmentLayout::new(rank_count);

        // A rank that waits in shared memory relies on these links to notice that a peer has died.
        let call = NumberedCall { call: CallSignature::without_data(Operation::Join), number: 1 };
        peers.ensure_links(call, |peer| host_ranks.contains(&(peer as u32)))?;

        let mut created_segment: Option<(Segment, OwnedFd)> = None;
        let mut announcement = Vec::new();
        let mut failure = None;
        if rank == 0 {
            let attempt =
                random_nonce().and_then(|nonce| Ok((Segment::create(layout, &nonce)?, nonce)));
            match attempt {
                Ok(((segment, file), nonce)) => {
                    announcement.extend_from_slice(&nonce);
                    let fd_path = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
                    announcement.extend_from_slice(fd_path.as_bytes());
                    created_segment = Some((segment, file));
                }
                Err(error) => failure = Some(format!("r{first_rank} cannot create it: {error}")),
            }
        }

        // Setup round 1 announces the memory, and round 2 collects failures. Round 0 exchanged host
        // names.
        let announcements = peers.exchange_setup(1, &announcement)?;
        let mut segment = None;
        if let (Some((nonce, fd_path)), None) =
            (announcements[first_rank].split_first_chunk(), &failure)
        {
            let open_result = match created_segment.take() {
                Some((new_segment, file)) => {
                    Segment::allocate(&file, layout, rank).map(|()| (new_segment, Some(file)))
                }
                None => {
                    open_peer_segment(fd_path, layout, nonce, rank).map(|segment| (segment, None))
                }
            };
            match open_result {
                Ok(mapping) => segment = Some(mapping),
                Err(error) => failure = Some(format!("r{} cannot open it: {error}", peers.rank)),
            }
        }

        // Keep the descriptor open until every rank has reported whether it could open it.
        let failures = peers.exchange_setup(2, failure.unwrap_or_default().as_bytes())?;
        let failure = failures.iter().find(|failure| !failure.is_empty());
        Ok(match (segment, failure) {
            (Some((segment, _)), None) => Ok(Self::new(segment, first_rank, rank, rank_count)),
            (_, Some(failure)) => Err(String::from_utf8_lossy(failure).into_owned()),
            (None, None) => Err(format!("r{first_rank} did not create it")),
        })
    }

    fn new(segment: Segment, first_rank: usize, rank: usize, rank_count: usize) -> Self {
        let call = CallSignature::without_data(Operation::Join);
        Self {
            segment,
            first_rank,
            rank,
            ranks: rank_count,
            round: 0,
            spin_budget: SpinBudget::new(rank_count),
            mailboxes: MailboxState::new(rank_count),
            previous_call: NumberedCall { call, number: 0 },
            history_digest: 0,
        }
    }
}

fn open_peer_segment(
    fd_path: &[u8],
    layout: SegmentLayout,
    nonce: &[u8; NONCE_BYTES],
    rank: usize,
) -> io::Result<Segment> {
    let fd_path = std::str::from_utf8(fd_path).map_err(io::Error::other)?;

    // The path comes from another process, so accept only `/proc/<pid>/fd/<fd>`.
    let pid_and_fd = fd_path.strip_prefix("/proc/").and_then(|rest| rest.split_once("/fd/"));
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if !pid_and_fd.is_some_and(|(pid, fd)| is_number(pid) && is_number(fd)) {
        return Err(io::Error::other("its path is not a process file descriptor"));
    }

    let file = File::options().read(true).write(true).open(fd_path)?;
    let segment = Segment::open(&file, layout, nonce)?;
    Segment::allocate(&file, layout, rank)?;
    Ok(segment)
}
