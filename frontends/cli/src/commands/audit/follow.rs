//! Prints audit log entries in order, for export to another system. Implements
//! `cluster audit --follow` and `--cursor`.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use api::ExitClass;
use api::audit::{Entry, Link, Page, Request, Search};
use api::protocol::command::Command;
use client::ClusterClient;

use crate::certificates::write_private;
use crate::error::{CliError, Context, Result};

const POLL: Duration = Duration::from_secs(1);

/// Tracks a position in the audit log, and prints the entries after it.
pub(super) struct Follower<'a> {
    client: &'a ClusterClient,
    /// The file in which `last_entry` is persisted.
    cursor: Option<&'a Path>,
    /// The last entry that was handled, printed or not.
    last: Option<Entry>,
    /// The number of the last entry known to be in the store. Entries up to it cannot change while
    /// the cluster stays reachable.
    stored: u64,
}

impl<'a> Follower<'a> {
    /// Starts after `last_entry`.
    pub(super) fn after(client: &'a ClusterClient, last: Option<Entry>) -> Self {
        Self { client, cursor: None, last, stored: 0 }
    }

    /// Starts after the entry in the cursor file, or at the start of the log if the file does not
    /// exist.
    pub(super) fn at(client: &'a ClusterClient, cursor: &'a Path) -> Result<Self> {
        let what = format!("cannot use the cursor `{}`", cursor.display());
        let last = match std::fs::read(cursor) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            found => {
                let parsed = serde_json::from_slice(&found.or_usage(&what)?).or_usage(&what);
                parsed.map_err(|error| {
                    error.with_hint("name a new file, or one that --cursor has written")
                })?
            }
        };

        let follower = Self { cursor: Some(cursor), ..Self::after(client, last) };
        // Save now, so that an unwritable cursor file fails before anything is printed.
        follower.save()?;
        Ok(follower)
    }

    /// Prints new entries forever, retrying while the cluster is unavailable.
    pub(super) async fn follow(&mut self, print: impl Fn(&Entry)) -> Result<()> {
        let mut has_warned = false;
        loop {
            match self.catch_up(&print).await {
                Ok(()) => has_warned = false,
                Err(error) if error.class() == ExitClass::Unavailable => {
                    self.stored = 0;
                    if !std::mem::replace(&mut has_warned, true) {
                        eprintln!("warning: {}; trying again", error.message());
                    }
                }
                Err(error) => return Err(error),
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Prints all entries after `last_entry`.
    ///
    /// The hash chain can only be verified from its newest end. So this first walks back to the
    /// oldest unread page, remembering only where each page starts, and then reads the pages in
    /// order.
    pub(super) async fn catch_up(&mut self, print: impl Fn(&Entry)) -> Result<()> {
        let mut pages: Vec<Option<Link>> = vec![None];
        let mut is_oldest = true;
        while let Some(from) = pages.last().cloned() {
            let done = self.last.as_ref().map_or(0, |last| last.number);
            // After a restore, this number may belong to a different entry, so fetch it again.
            let doubted = self.last.as_ref().filter(|_| is_oldest && done > self.stored);
            let after = done - u64::from(doubted.is_some());

            let search = Search { after: Some(after), limit: usize::MAX, ..Search::default() };
            let request = Request { search: Some(search), from };
            let page: Page = self.client.execute(&Command::Audit { request }).await?;
            if let Some(older) = page.next.filter(|next| next.number > after) {
                pages.push(Some(older));
                continue;
            }

            if let Some(last) = doubted
                && page.problems.is_empty()
                && page.entries.last() != Some(last)
            {
                let text = format!(
                    "entry {done} of the audit log is not the one that was read last: the cluster was restored, or is another one"
                );
                let hint = "start again with a new --cursor file, and with --since to leave out what you have";
                return Err(CliError::new(ExitClass::Conflict, text).with_hint(hint));
            }

            (self.stored, is_oldest) = (page.head.number, false);
            page.entries.iter().rev().filter(|entry| entry.number > done).for_each(&print);
            if let Some(newest) = page.entries.into_iter().next().filter(|it| it.number > done) {
                self.last = Some(newest);
                self.save()?;
            }

            super::check(&page.problems)?;
            pages.pop();
        }
        Ok(())
    }

    fn save(&self) -> Result<()> {
        let Some(cursor) = self.cursor else { return Ok(()) };
        write_private(cursor, serde_json::json!(self.last).to_string().as_bytes())
    }
}
