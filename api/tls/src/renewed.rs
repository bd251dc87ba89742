//! Follows the files of `[tls]`, so that certificates can be renewed while processes run.

use std::fmt;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use crate::section::TlsSection;
use crate::{READER, read_file};

/// The files are read this often even if their times of change are the same, since these can be coarse.
const INTERVAL: Duration = Duration::from_secs(1);

type Make<T> = Box<dyn Fn(&TlsSection) -> Result<T, String> + Send + Sync>;

/// Something that is made from the files, and made again when they have changed.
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
    /// Makes it for the first time.
    pub fn new<E: fmt::Display>(
        tls: &TlsSection,
        make: impl Fn(&TlsSection) -> Result<T, E> + Send + Sync + 'static,
    ) -> Result<Self, E> {
        // They are read first, so that a change in between is noticed.
        let (modified, files) = (modified(tls), contents(tls));
        let state = Mutex::new(State { value: make(tls)?, files, modified, read: Instant::now() });
        let make = Box::new(move |tls: &TlsSection| make(tls).map_err(|error| error.to_string()));
        Ok(Self { tls: tls.clone(), make, state })
    }

    /// Files that do not fit together, such as a new key without its certificate, change nothing.
    pub fn get(&self) -> T {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        // A change counts at once. Otherwise, after a renewal, this process would refuse peers that have noticed it.
        // If another process reads the files for this one, their times are unknown.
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
        // Without the key.
        self.tls.fmt(f)
    }
}
