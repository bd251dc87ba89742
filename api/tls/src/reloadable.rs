//! Reloads the `[tls]` files when they change, so that certificates can be renewed while processes
//! run.

use std::fmt;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use crate::section::TlsSection;
use crate::{FILE_READER, read_file};

/// The files are reread this often even if their modification times are unchanged, since those can
/// be coarse.
const REREAD_INTERVAL: Duration = Duration::from_secs(1);

type BuildFn<T> = Box<dyn Fn(&TlsSection) -> Result<T, String> + Send + Sync>;

/// A value that is built from the TLS files, and rebuilt when they change.
pub struct Reloadable<T> {
    tls: TlsSection,
    build: BuildFn<T>,
    state: Mutex<ReloadState<T>>,
}

struct ReloadState<T> {
    value: T,
    /// The contents of the CA, certificate and key files, in that order.
    files: [Vec<u8>; 3],
    modified_times: [Option<SystemTime>; 3],
    last_read_at: Instant,
}

fn read_modified_times(tls: &TlsSection) -> [Option<SystemTime>; 3] {
    [&tls.ca, &tls.certificate, &tls.key].map(|path| path.metadata().ok()?.modified().ok())
}

fn read_contents(tls: &TlsSection) -> [Vec<u8>; 3] {
    // The config key is empty, because it only appears in errors, which are discarded here.
    [&tls.ca, &tls.certificate, &tls.key].map(|path| read_file("", path).unwrap_or_default())
}

impl<T: Clone> Reloadable<T> {
    /// Builds the initial value.
    pub fn new<E: fmt::Display>(
        tls: &TlsSection,
        build: impl Fn(&TlsSection) -> Result<T, E> + Send + Sync + 'static,
    ) -> Result<Self, E> {
        // Read the files before building, so that a change in between is noticed.
        let modified_times = read_modified_times(tls);
        let file_contents = read_contents(tls);
        let state = Mutex::new(ReloadState {
            value: build(tls)?,
            files: file_contents,
            modified_times,
            last_read_at: Instant::now(),
        });
        let build = Box::new(move |tls: &TlsSection| build(tls).map_err(|error| error.to_string()));
        Ok(Self { tls: tls.clone(), build, state })
    }

    /// Returns the value, rebuilt if the files have changed. Inconsistent files, such as a new key
    /// without its certificate, leave it unchanged.
    pub fn get(&self) -> T {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        // Check on every call. After a renewal, any delay would make this process reject peers that
        // already use the new certificates. With a custom `FILE_READER`, modification times are
        // unavailable, so the contents are always compared.
        if let Some(modified_times) = self.tls.is_enabled().then(|| read_modified_times(&self.tls))
            && (modified_times != state.modified_times
                || FILE_READER.get().is_some()
                || state.last_read_at.elapsed() >= REREAD_INTERVAL)
        {
            let file_contents = read_contents(&self.tls);
            if file_contents != state.files {
                match (self.build)(&self.tls) {
                    Ok(value) => state.value = value,
                    Err(error) => tracing::warn!("keeping the previous certificates: {error}"),
                }
            }
            state.files = file_contents;
            state.modified_times = modified_times;
            state.last_read_at = Instant::now();
        }

        state.value.clone()
    }
}

impl<T> fmt::Debug for Reloadable<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Print only the paths, never the key.
        self.tls.fmt(f)
    }
}
