//! Reloads the `[tls]` files when they change, so that certificates can be renewed while processes
//! run.

use std::fmt;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use crate::section::TlsSection;
use crate::{READER, read_file};

/// The files are reread this often even if their modification times are unchanged, since those can
/// be coarse.
const INTERVAL: Duration = Duration::from_secs(1);

type Make<T> = Box<dyn Fn(&TlsSection) -> Result<T, String> + Send + Sync>;

/// A value that is built from the TLS files, and rebuilt when they change.
pub struct Renewed<T> {
    tls: TlsSection,
    make: Make<T>,
    state: Mutex<State<T>>,
}

struct State<T> {
    value: T,
    files: [Vec<u8>; 3],
    modified: [Option<SystemTime>; 3],
    read: Instant,
}

fn modified(tls: &TlsSection) -> [Option<SystemTime>; 3] {
    [&tls.ca, &tls.certificate, &tls.key].map(|path| path.metadata().ok()?.modified().ok())
}

fn contents(tls: &TlsSection) -> [Vec<u8>; 3] {
    [&tls.ca, &tls.certificate, &tls.key].map(|path| read_file("", path).unwrap_or_default())
}

impl<T: Clone> Renewed<T> {
    /// Builds the initial value.
    pub fn new<E: fmt::Display>(
        tls: &TlsSection,
        make: impl Fn(&TlsSection) -> Result<T, E> + Send + Sync + 'static,
    ) -> Result<Self, E> {
        // Read the files before building, so that a change in between is noticed.
        let (modified, files) = (modified(tls), contents(tls));
        let state = Mutex::new(State { value: make(tls)?, files, modified, read: Instant::now() });
        let make = Box::new(move |tls: &TlsSection| make(tls).map_err(|error| error.to_string()));
        Ok(Self { tls: tls.clone(), make, state })
    }

    /// Returns the value, rebuilt if the files have changed. Inconsistent files, such as a new key
    /// without its certificate, leave it unchanged.
    pub fn get(&self) -> T {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        // A change must take effect at once, or after a renewal this process would refuse peers
        // that have already picked it up. If another process reads the files for this one, their
        // modification times are unknown.
        if let Some(modified) = self.tls.is_enabled().then(|| modified(&self.tls))
            && (modified != state.modified
                || READER.get().is_some()
                || state.read.elapsed() >= INTERVAL)
        {
            let files = contents(&self.tls);
            if files != state.files {
                match (self.make)(&self.tls) {
                    Ok(value) => state.value = value,
                    Err(error) => tracing::warn!("keeping the former certificates: {error}"),
                }
            }
            (state.files, state.modified, state.read) = (files, modified, Instant::now());
        }

        state.value.clone()
    }
}

impl<T> fmt::Debug for Renewed<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Print only the paths, never the key.
        self.tls.fmt(f)
    }
}
