//! Shared memory between the ranks of one host, and how they set it up.
//!
//! Ranks that name the same host set it up over their connections. The lowest rank makes the memory
//! and sends its process id and descriptor. The others open it through `/proc`, which the kernel
//! allows to processes of the same user in the same process namespace. If a rank cannot open it, it
//! says so, and all ranks use TCP. The connections stay open: they carry errors and small control
//! data, and show when a process ends. A rank that waits in shared memory checks them.

mod counter;
mod mail;
mod moves;
mod pair;
mod reduce;
mod rounds;
mod segment;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd};

use crate::call::{Call, CallSite, Operation};
use crate::error::CollectiveError;
use crate::spin::SpinTime;
use crate::tcp::handshake::fresh_nonce;
use crate::tcp::peers::Peers;
use mail::Post;
pub(crate) use reduce::{Reducing, Sums};
use segment::{Layout, NONCE_BYTES, Segment};

/// The memory, as this rank uses it.
#[derive(Debug)]
pub(crate) struct Shared {
    segment: Segment,
    /// The first rank of this host. Ranks in this folder are counted from it.
    first: usize,
    rank: usize,
    ranks: usize,
    /// Number of rounds so far; the same on all ranks between two calls.
    round: u32,
    spin_time: SpinTime,
    post: Post,
    /// The call before this one, and a digest of all calls before that. They show whether the ranks
    /// made different calls earlier.
    last: CallSite,
    history: u64,
}

impl Shared {
    /// Sets up memory with the other ranks of this host; every host does this at the same time. If
    /// one rank of the group cannot, all of them get its reason.
    pub(crate) fn join(
        peers: &mut Peers,
        here: Range<u32>,
    ) -> Result<Result<Self, String>, CollectiveError> {
        let (first, ranks) = (here.start as usize, here.len());
        let rank = peers.rank as usize - first;
        let layout = Layout::new(ranks);
        let mut made: Option<(Segment, OwnedFd)> = None;
        let mut told = Vec::new();
        let mut failure = None;
        if rank == 0 {
            let attempt =
                fresh_nonce().and_then(|nonce| Ok((Segment::create(layout, &nonce)?, nonce)));
            match attempt {
                Ok(((segment, file), nonce)) => {
                    told.extend_from_slice(&nonce);
                    let place = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
                    told.extend_from_slice(place.as_bytes());
                    made = Some((segment, file));
                }
                Err(error) => failure = Some(format!("r{first} cannot make it: {error}")),
            }
        }
        let all = peers.exchange_setup(1, &told)?;
        let mut segment = None;
        if let (Some((nonce, place)), None) = (all[first].split_first_chunk(), &failure) {
            let opened = match made.take() {
                Some((own, file)) => {
                    Segment::allocate(&file, layout, rank).map(|()| (own, Some(file)))
                }
                None => open(place, layout, nonce, rank).map(|segment| (segment, None)),
            };
            match opened {
                Ok(found) => segment = Some(found),
                Err(error) => failure = Some(format!("r{} cannot open it: {error}", peers.rank)),
            }
        }
        // The descriptor stays open until every rank has said whether it could open it.
        let failures = peers.exchange_setup(2, failure.unwrap_or_default().as_bytes())?;
        let failure = failures.iter().find(|failure| !failure.is_empty());
        Ok(match (segment, failure) {
            (Some((segment, _)), None) => Ok(Self::new(segment, first, rank, ranks)),
            (_, Some(failure)) => Err(String::from_utf8_lossy(failure).into_owned()),
            (None, None) => Err(format!("r{first} did not make it")),
        })
    }

    fn new(segment: Segment, first: usize, rank: usize, ranks: usize) -> Self {
        let call = Call::plain(Operation::Join);
        Self {
            segment,
            first,
            rank,
            ranks,
            round: 0,
            spin_time: SpinTime::new(ranks),
            post: Post::new(ranks),
            last: CallSite { call, number: 0 },
            history: 0,
        }
    }
}

fn open(
    place: &[u8],
    layout: Layout,
    nonce: &[u8; NONCE_BYTES],
    rank: usize,
) -> io::Result<Segment> {
    let place = std::str::from_utf8(place).map_err(io::Error::other)?;
    // The path came from another process: open nothing but the descriptor of a process.
    let numbers = place.strip_prefix("/proc/").and_then(|rest| rest.split_once("/fd/"));
    let digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if !numbers.is_some_and(|(process, file)| digits(process) && digits(file)) {
        return Err(io::Error::other("its path is not the descriptor of a process"));
    }
    let file = File::options().read(true).write(true).open(place)?;
    let segment = Segment::open(&file, layout, nonce)?;
    Segment::allocate(&file, layout, rank)?;
    Ok(segment)
}
