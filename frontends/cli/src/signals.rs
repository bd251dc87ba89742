//! The signals that ask this process to stop: SIGINT (Ctrl-C), SIGTERM, SIGQUIT (Ctrl-\) and SIGHUP
//! (the terminal closes).

use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Waker};

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::error::{ErrorContext, Result};

/// Exit code of a command that a signal has interrupted.
pub const EXIT_INTERRUPTED: i32 = 130;

/// Signals that stay ignored if they were ignored at the start. `nohup` starts programs that way.
const IGNORABLE_SIGNALS: [SignalKind; 2] = [SignalKind::hangup(), SignalKind::quit()];

/// The lock is held while a command waits for a signal.
type Listeners = tokio::sync::Mutex<Vec<(SignalKind, Signal)>>;

/// The listeners of the newest [`Signals`].
static NEWEST_LISTENERS: Mutex<Weak<Listeners>> = Mutex::new(Weak::new());

/// A listener for the signals that ask this process to stop.
pub struct Signals {
    listeners: Arc<Listeners>,
}

impl Signals {
    /// Starts to listen for the signals. From now on they do not end the process.
    pub fn new() -> Result<Self> {
        let ignored_mask =
            parse_ignored_mask(&std::fs::read_to_string("/proc/self/status").unwrap_or_default());
        let optional_kinds =
            IGNORABLE_SIGNALS.into_iter().filter(|kind| !mask_contains(ignored_mask, *kind));
        let kinds =
            [SignalKind::interrupt(), SignalKind::terminate()].into_iter().chain(optional_kinds);
        let listen = |kind| Ok((kind, signal(kind).or_internal("cannot listen for signals")?));
        let listeners = Arc::new(Listeners::new(kinds.map(listen).collect::<Result<_>>()?));

        *api::lock(&NEWEST_LISTENERS) = Arc::downgrade(&listeners);
        Ok(Self { listeners })
    }

    /// Waits for `work`. If a signal arrives first, the process exits.
    pub async fn or_exit<T>(&mut self, work: impl Future<Output = T>) -> T {
        tokio::select! {
            output = work => output,
            () = self.wait() => std::process::exit(EXIT_INTERRUPTED),
        }
    }

    /// Waits for the next signal. Once any signal has arrived, SIGHUP is ignored. A closing
    /// terminal causes two SIGHUPs, from the kernel and from the shell, and the second would end
    /// this process before its jobs have saved.
    pub async fn wait(&mut self) {
        let mut listeners = self.listeners.lock().await;
        std::future::poll_fn(|context| match has_signal_arrived(&mut listeners, context) {
            true => std::task::Poll::Ready(()),
            false => std::task::Poll::Pending,
        })
        .await;
        listeners.retain(|(kind, _)| *kind != SignalKind::hangup());
    }
}

/// Ends the process if a signal has arrived that the command is not waiting for. Commands postpone
/// signals during short steps, which must not make Ctrl-C useless if such a step takes minutes.
pub fn exit_if_unhandled() {
    let Some(listeners) = api::lock(&NEWEST_LISTENERS).upgrade() else { return };
    let Ok(mut listeners) = listeners.try_lock() else { return };
    if has_signal_arrived(&mut listeners, &mut Context::from_waker(Waker::noop())) {
        eprintln!(
            "interrupted while waiting: the cluster may still apply the last request, so check \
             before you repeat it"
        );
        std::process::exit(EXIT_INTERRUPTED);
    }
}

fn has_signal_arrived(listeners: &mut [(SignalKind, Signal)], context: &mut Context<'_>) -> bool {
    listeners.iter_mut().any(|(_, signal)| signal.poll_recv(context).is_ready())
}

/// Parses the mask of ignored signals from the content of /proc/PID/status.
fn parse_ignored_mask(status: &str) -> u64 {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0)
}

fn mask_contains(mask: u64, kind: SignalKind) -> bool {
    // Bit 0 is signal 1.
    mask >> (kind.as_raw_value() - 1) & 1 == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_signals_are_read_from_the_mask() {
        // This is the mask that `nohup` sets.
        let mask = parse_ignored_mask("SigBlk:\t0000000000000000\nSigIgn:\t0000000000000001\n");
        assert!(
            mask_contains(mask, SignalKind::hangup()) && !mask_contains(mask, SignalKind::quit())
        );
        assert!(!mask_contains(parse_ignored_mask(""), SignalKind::hangup()));
        assert!(mask_contains(
            parse_ignored_mask("SigIgn:\t0000000000001004\n"),
            SignalKind::quit()
        ));
    }
}
